package fleetline.worker;

import java.lang.instrument.ClassFileTransformer;
import java.lang.instrument.Instrumentation;
import java.security.ProtectionDomain;
import org.objectweb.asm.ClassReader;
import org.objectweb.asm.ClassVisitor;
import org.objectweb.asm.ClassWriter;
import org.objectweb.asm.MethodVisitor;
import org.objectweb.asm.Opcodes;

/**
 * Inserts a call to NetworkFilter into the one method through which all of the JDK's sockets and channels connect.
 *
 * <p>Java 24 removed the security manager, which had a hook for this. If a JDK lacks the method, the worker doesn't start.
 */
public final class NetworkAgent implements ClassFileTransformer {
  private static final String CONNECT = "(Ljava/net/ProtocolFamily;Ljava/io/FileDescriptor;Ljava/net/InetAddress;I)I";
  /** The position of the major version's low byte in a class file. */
  private static final int VERSION = 7;

  private boolean isInstalled;

  private NetworkAgent() {}

  public static void premain(String options, Instrumentation jvm) throws Exception {
    if (System.getenv("FLEETLINE_CLOSED_PORTS") == null) {
      return;
    }
    Class<?> net = Class.forName("sun.nio.ch.Net", false, null);
    NetworkAgent agent = new NetworkAgent();
    jvm.addTransformer(agent, true);
    jvm.retransformClasses(net);
    if (!agent.isInstalled) {
      throw new IllegalStateException("the network filter doesn't support Java " + Runtime.version());
    }
  }

  @Override
  public byte[] transform(ClassLoader loader, String name, Class<?> type, ProtectionDomain domain, byte[] original) {
    if (!"sun/nio/ch/Net".equals(name)) {
      return null;
    }
    // ASM refuses class files that are newer than itself, although this change doesn't depend on their version.
    byte[] older = original.clone();
    older[VERSION] = Opcodes.V17;
    ClassReader reader = new ClassReader(older);
    ClassWriter writer = new ClassWriter(reader, 0);
    Patch patch = new Patch(writer);
    reader.accept(patch, 0);
    byte[] changed = writer.toByteArray();
    changed[VERSION] = original[VERSION];
    isInstalled = patch.isApplied;
    return changed;
  }

  private static final class Patch extends ClassVisitor {
    boolean isApplied;

    Patch(ClassVisitor next) {
      super(Opcodes.ASM9, next);
    }

    @Override
    public MethodVisitor visitMethod(int access, String name, String descriptor, String signature, String[] thrown) {
      MethodVisitor next = super.visitMethod(access, name, descriptor, signature, thrown);
      if (!name.equals("connect") || !descriptor.equals(CONNECT)) {
        return next;
      }
      return new MethodVisitor(Opcodes.ASM9, next) {
        @Override
        public void visitCode() {
          super.visitCode();
          visitVarInsn(Opcodes.ALOAD, 2);
          visitVarInsn(Opcodes.ILOAD, 3);
          visitMethodInsn(
              Opcodes.INVOKESTATIC, "fleetline/worker/NetworkFilter", "check", "(Ljava/net/InetAddress;I)V", false);
          isApplied = true;
        }
      };
    }
  }
}

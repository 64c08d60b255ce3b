package cases;

import com.microsoft.azure.sdk.iot.provisioning.device.ProvisioningDeviceClient;
import java.lang.reflect.Field;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.util.Queue;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.FutureTask;
import org.apache.qpid.proton.engine.BaseHandler;
import org.apache.qpid.proton.engine.Event;
import org.apache.qpid.proton.engine.Sender;
import org.apache.qpid.proton.reactor.Reactor;

/**
 * Removes a data race from the AMQP transport of {@code provisioning-device-client} 2.1.3.
 *
 * <p>Proton-J isn't thread-safe, but the client sends its request from another thread than the reactor's. The reactor
 * can then miss the event that announces the request, and the request stays in the client's queue. The hub receives
 * nothing. With a symmetric key, the client reports "Service did not authorize SasToken" after 150 seconds.
 *
 * <p>This class makes the same calls on the reactor's thread. It doesn't change or repeat the request, so a case still
 * fails if the hub drops a request or a response.
 */
final class ProvisioningReactor extends BaseHandler {
    private final Queue<Runnable> calls = new ConcurrentLinkedQueue<>();

    private ProvisioningReactor() {}

    /** Runs a registration of an AMQP client, whose requests are sent by the reactor's thread. */
    static <T> T run(ProvisioningDeviceClient client, Callable<T> registration) throws Exception {
        Object operations = read(read(client, "provisioningDeviceClientContract"), "provisioningAmqpOperations");
        Field link = field(operations, "senderLink");
        FutureTask<T> task = new FutureTask<>(registration);
        // The client needs this monitor to attach its links and to send, so no request precedes the replacement.
        synchronized (operations) {
            new Thread(task).start();
            Kit.until("the client's sender link", () -> task.isDone() || link.get(operations) != null);
            if (link.get(operations) instanceof Sender sender) {
                Reactor reactor = (Reactor) read(read(operations, "amqpConnection"), "reactor");
                ProvisioningReactor handler = new ProvisioningReactor();
                handler.add(reactor.getGlobalHandler());
                reactor.setGlobalHandler(handler);
                link.set(operations, handler.deferring(sender));
            }
        }
        return task.get();
    }

    /** The client's reactor reports this event every 10 ms. */
    @Override
    public void onReactorQuiesced(Event event) {
        for (Runnable call = calls.poll(); call != null; call = calls.poll()) {
            call.run();
        }
    }

    /** A link that queues the three calls that send a message. The client ignores their results. */
    private Object deferring(Sender sender) {
        InvocationHandler handler = (_, method, arguments) -> switch (method.getName()) {
            case "delivery" -> defer(() -> sender.delivery((byte[]) arguments[0]), null);
            case "send" -> defer(() -> sender.send((byte[]) arguments[0], (int) arguments[1], (int) arguments[2]), 0);
            case "advance" -> defer(sender::advance, true);
            default -> method.invoke(sender, arguments);
        };
        return Proxy.newProxyInstance(Sender.class.getClassLoader(), new Class<?>[] {Sender.class}, handler);
    }

    private Object defer(Runnable call, Object result) {
        calls.add(call);
        return result;
    }

    private static Object read(Object object, String name) throws ReflectiveOperationException {
        return field(object, name).get(object);
    }

    private static Field field(Object object, String name) throws NoSuchFieldException {
        for (Class<?> type = object.getClass(); type != null; type = type.getSuperclass()) {
            for (Field field : type.getDeclaredFields()) {
                if (field.getName().equals(name)) {
                    field.setAccessible(true);
                    return field;
                }
            }
        }
        throw new NoSuchFieldException(object.getClass().getName() + " has no field " + name);
    }
}

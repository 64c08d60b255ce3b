package cases;

import com.google.gson.Gson;
import com.google.gson.JsonObject;
import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.io.PrintStream;
import java.lang.management.ManagementFactory;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Runs cases in one JVM: classes of the packages are loaded once for all cases of a hub.
 *
 * <p>Started by {@code harness/interpreters.py}. A line of JSON on standard input runs a case ({@code {name, log}}) or
 * interrupts it ({@code {name, end}}); one on standard output tells how it ended. The end of standard input ends
 * everything. With {@code --list} it only prints a line {@code NAME KIND FILE} for each case.
 *
 * <p>Cases run side by side, each in a group of threads of its own. What these print is the case's log.
 */
public final class Runner {
    /** What a case does; it has failed when it throws. */
    interface Body {
        void run() throws Exception;
    }

    private record Case(String kind, String file, Body body) {}

    private static final Map<String, Case> CASES = new LinkedHashMap<>();
    private static final Map<String, Thread> RUNNING = new ConcurrentHashMap<>();
    /** The log of the case that a thread belongs to. */
    private static final InheritableThreadLocal<OutputStream> LOG = new InheritableThreadLocal<>();

    private static final PrintStream TOLD = new PrintStream(new FileOutputStream(FileDescriptor.out), true);
    private static final PrintStream ERRORS = new PrintStream(new FileOutputStream(FileDescriptor.err), true);

    private Runner() {}

    /** Registers a case; {@code kind} is one of {@code harness/hub.py}. */
    static void test(String name, String kind, Body body) {
        String file = StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE)
                .getCallerClass()
                .getSimpleName();
        if (CASES.put(name, new Case(kind, file + ".java", body)) != null) {
            throw new IllegalStateException("two cases are named " + name);
        }
    }

    /** {@code [--list] FILE…}: where the cases are. */
    public static void main(String[] arguments) throws Exception {
        Devices.register();
        Modules.register();
        Services.register();
        Configurations.register();
        DigitalTwins.register();
        Jobs.register();
        Provisioning.register();
        Transfer.register();
        Events.register();
        OlderEvents.register();
        Kafka.register();
        Faults.register();
        Topics.register();
        if (arguments[0].equals("--list")) {
            Path folder = Path.of(arguments[1]).getParent();
            CASES.forEach((name, one) -> TOLD.println(name + " " + one.kind + " " + folder.resolve(one.file)));
            return;
        }
        trustTheHub();
        PrintStream output = new PrintStream(new Output(), true, StandardCharsets.UTF_8);
        System.setOut(output);
        System.setErr(output);
        var lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            JsonObject asked = new Gson().fromJson(line, JsonObject.class);
            String name = asked.get("name").getAsString();
            if (asked.has("end")) {
                RUNNING.get(name).interrupt();
                continue;
            }
            String log = asked.get("log").getAsString();
            Thread thread = new Thread(new ThreadGroup(name), () -> run(name, log), name);
            RUNNING.put(name, thread);
            thread.start();
        }
        // Packages leave threads behind.
        Runtime.getRuntime().halt(0);
    }

    /**
     * What a person does to a machine whose Java programs use a hub with an authority of its own: adds the authority to
     * those that Java trusts. And to the file of hosts a name with a dot, without which the device client refuses a hub.
     */
    private static void trustTheHub() throws Exception {
        KeyStore store = KeyStore.getInstance("PKCS12");
        store.load(null, null);
        try (InputStream authority = Files.newInputStream(Path.of(System.getenv("SSL_CERT_FILE")))) {
            for (Certificate one : CertificateFactory.getInstance("X.509").generateCertificates(authority)) {
                store.setCertificateEntry("hub-" + store.size(), one);
            }
        }
        Path trusted = Files.createTempFile("trusted", ".p12");
        String password = "changeit";
        try (OutputStream file = Files.newOutputStream(trusted)) {
            store.store(file, password.toCharArray());
        }
        System.setProperty("javax.net.ssl.trustStore", trusted.toString());
        System.setProperty("javax.net.ssl.trustStorePassword", password);
        Path hosts = Files.createTempFile("hosts", "");
        Files.writeString(hosts, "127.0.0.1 localhost " + Kit.hostName() + "\n");
        System.setProperty("jdk.net.hosts.file", hosts.toString());
    }

    private static void run(String name, String log) {
        int code = 0;
        try {
            // Left open: what the case leaves behind may go on writing.
            LOG.set(new FileOutputStream(log));
            CASES.get(name).body.run();
        } catch (Throwable error) {
            error.printStackTrace();
            String text = String.valueOf(error.getMessage()).replaceAll("\\s+", " ");
            text = text.substring(0, Math.min(text.length(), 400));
            System.out.println("REASON " + error.getClass().getSimpleName() + ": " + text);
            code = 1;
        }
        RUNNING.remove(name);
        JsonObject told = new JsonObject();
        told.addProperty("name", name);
        told.addProperty("code", code);
        // Of its own thread; threads of the packages count for the hub as a whole only.
        told.addProperty("cpu_s", ManagementFactory.getThreadMXBean().getCurrentThreadCpuTime() / 1e9);
        TOLD.println(told);
    }

    /** Writes to the log of the case that a thread belongs to. */
    private static final class Output extends OutputStream {
        private static OutputStream here() {
            OutputStream log = LOG.get();
            return log == null ? ERRORS : log;
        }

        @Override
        public void write(int one) throws IOException {
            here().write(one);
        }

        @Override
        public void write(byte[] bytes, int from, int count) throws IOException {
            here().write(bytes, from, count);
        }
    }
}

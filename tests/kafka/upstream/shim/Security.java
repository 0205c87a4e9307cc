package timberline;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import javax.net.ssl.SSLContext;
import kafka.security.JaasTestUtils;
import org.apache.kafka.clients.admin.AdminClientConfig;
import org.apache.kafka.common.security.ssl.DefaultSslEngineFactory;

/** TLS, SCRAM and ACLs. Brokers use a CA of their own, which Patches adds to the tests' trust stores. */
public final class Security {
    /** The superuser as which the harness connects, with a certificate. */
    private static final String USER = "harness";
    private static final Path FILES = generate();
    private static final SSLContext CONTEXT = context();

    private static Path generate() {
        try {
            Path directory = Files.createTempDirectory("certificates");
            run("", "generate", "certificates", "--output", directory.toString(), "--host", "localhost,127.0.0.1", "--client", USER);
            return directory;
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private static String file(String name) { return FILES.resolve(name).toString(); }

    private static SSLContext context() {
        try (var factory = new DefaultSslEngineFactory()) {
            factory.configure(new AdminClientConfig(Map.of("bootstrap.servers", "unused:1",
                "ssl.truststore.type", "PEM", "ssl.truststore.location", file("ca.pem"), "ssl.keystore.type", "PEM",
                "ssl.keystore.certificate.chain", Files.readString(FILES.resolve(USER + ".pem")),
                "ssl.keystore.key", Files.readString(FILES.resolve(USER + ".key")))).values());
            return factory.sslContext();
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private static void run(String input, String... arguments) throws IOException {
        var command = new ArrayList<>(List.of(System.getenv("TIMBERLINE")));
        command.addAll(List.of(arguments));
        Process process = new ProcessBuilder(command).redirectErrorStream(true).start();
        try (var writer = process.outputWriter()) { writer.write(input); }
        String output = new String(process.getInputStream().readAllBytes());
        if (process.onExit().join().exitValue() != 0) throw new IOException(command + ": " + output);
    }

    public static Certificate authority() throws IOException, GeneralSecurityException {
        try (var input = Files.newInputStream(FILES.resolve("ca.pem"))) {
            return CertificateFactory.getInstance("X.509").generateCertificate(input);
        }
    }

    /** Timberline's settings for those of a secured Kafka broker. */
    static Map<String, String> flags(Map<String, String> settings) {
        // One listener serves both kinds of clients where Kafka has two.
        String mode = settings.get("listeners").matches("(.*,)?PLAINTEXT:.*") ? "optional" : "required";
        var flags = new HashMap<>(Map.of("tls.kafka", mode, "tls.grpc", "optional", "tls.client_certificates", "false",
            "tls.certificate_file", file("broker.pem"), "tls.key_file", file("broker.key"), "tls.ca_file", file("ca.pem")));
        if (settings.containsKey("authorizer.class.name")) {
            flags.put("access.mode", "enforce");
            flags.put("access.super_users", USER + "," + settings.get("super.users").replace("User:", "").replace(';', ','));
        }
        return flags;
    }

    /** Kafka's tests add this user when they format a broker's storage. */
    static void createFirstUser(String grpc) throws IOException {
        run(JaasTestUtils.KAFKA_SCRAM_ADMIN_PASSWORD, "user", "create", JaasTestUtils.KAFKA_SCRAM_ADMIN, "--password-stdin", "--bootstrap", grpc,
            "--tls-ca", file("ca.pem"), "--tls-certificate", file(USER + ".pem"), "--tls-key", file(USER + ".key"));
    }

    static Socket connect(int port) throws IOException { return CONTEXT.getSocketFactory().createSocket("127.0.0.1", port); }
}

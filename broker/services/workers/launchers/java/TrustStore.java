package fleetline.worker;

import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.List;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/** Makes the JVM trust the hub's CA in addition to its default CAs, so that an app can call its own hub. */
final class TrustStore {
  private static final String PROPERTY = "javax.net.ssl.trustStore";

  private TrustStore() {}

  /** Must run before anything uses TLS. An app that names a trust store in JAVA_OPTS keeps it. */
  static void addHub() {
    String hub = System.getenv("FLEETLINE_HUB_CA_FILE");
    if (hub == null || System.getProperty(PROPERTY) != null) {
      return;
    }
    Path file = Path.of(System.getProperty("java.io.tmpdir"), "cacerts");
    try (InputStream in = Files.newInputStream(Path.of(hub)); OutputStream out = Files.newOutputStream(file)) {
      List<Certificate> all = new ArrayList<>(CertificateFactory.getInstance("X.509").generateCertificates(in));
      TrustManagerFactory defaults = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
      defaults.init((KeyStore) null);
      all.addAll(List.of(((X509TrustManager) defaults.getTrustManagers()[0]).getAcceptedIssuers()));
      // Unlike PKCS #12, JKS can be read without a password.
      KeyStore store = KeyStore.getInstance("JKS");
      store.load(null, null);
      for (Certificate certificate : all) {
        store.setCertificateEntry("ca-" + store.size(), certificate);
      }
      store.store(out, "changeit".toCharArray());
    } catch (IOException | GeneralSecurityException error) {
      throw new IllegalStateException("the hub's CA can't be added to the trust store", error);
    }
    System.setProperty(PROPERTY, file.toString());
  }
}

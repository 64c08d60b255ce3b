package cases;

import static cases.Kit.WAIT_S;
import static cases.Kit.check;
import static cases.Kit.equal;
import static cases.Kit.expect;
import static cases.Kit.fails;

import com.google.gson.JsonObject;
import com.microsoft.azure.sdk.iot.provisioning.device.ProvisioningDeviceClient;
import com.microsoft.azure.sdk.iot.provisioning.device.ProvisioningDeviceClientRegistrationResult;
import com.microsoft.azure.sdk.iot.provisioning.device.ProvisioningDeviceClientStatus;
import com.microsoft.azure.sdk.iot.provisioning.device.ProvisioningDeviceClientTransportProtocol;
import com.microsoft.azure.sdk.iot.provisioning.security.SecurityProvider;
import com.microsoft.azure.sdk.iot.provisioning.security.SecurityProviderSymmetricKey;
import com.microsoft.azure.sdk.iot.provisioning.security.SecurityProviderX509;
import com.microsoft.azure.sdk.iot.provisioning.service.ProvisioningServiceClient;
import com.microsoft.azure.sdk.iot.provisioning.service.Query;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.BulkEnrollmentOperationResult;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.BulkOperationMode;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.DeviceRegistrationState;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.EnrollmentGroup;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.EnrollmentStatus;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.IndividualEnrollment;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.QuerySpecification;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.QuerySpecificationBuilder;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.SymmetricKeyAttestation;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.TwinCollection;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.TwinState;
import com.microsoft.azure.sdk.iot.provisioning.service.configs.X509Attestation;
import com.microsoft.azure.sdk.iot.provisioning.service.exceptions.ProvisioningServiceClientNotFoundException;
import com.microsoft.azure.sdk.iot.provisioning.service.exceptions.ProvisioningServiceClientPreconditionFailedException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.Key;
import java.security.KeyFactory;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.function.Function;

/** Device provisioning with {@code provisioning-device-client} and {@code provisioning-service-client}. */
final class Provisioning {
    private static final Map<String, ProvisioningDeviceClientTransportProtocol> TRANSPORTS = Map.of(
            "mqtt", ProvisioningDeviceClientTransportProtocol.MQTT,
            "ws", ProvisioningDeviceClientTransportProtocol.MQTT_WS,
            "amqp", ProvisioningDeviceClientTransportProtocol.AMQPS,
            "amqpws", ProvisioningDeviceClientTransportProtocol.AMQPS_WS,
            "http", ProvisioningDeviceClientTransportProtocol.HTTPS);

    private Provisioning() {}

    static void register() {
        TRANSPORTS.forEach((name, protocol) -> {
            Runner.test("provisioning.java." + name + ".keys", "single", () -> provisions("symmetricKey", protocol));
            Runner.test("provisioning.java." + name + ".x509", "single", () -> provisions("x509", protocol));
        });
        Runner.test("provisioning.service.java.enrollments", "single", Provisioning::enrollments);
        Runner.test("provisioning.service.java.groups.registrations", "single", Provisioning::groups);
    }

    /** A certificate chain and its key from the files of the runner. */
    private static final class FromFiles extends SecurityProviderX509 {
        private final String id;
        private final List<X509Certificate> chain = new ArrayList<>();
        private final Key key;

        FromFiles(JsonObject device) throws Exception {
            id = text(device, "id");
            try (InputStream file = Files.newInputStream(Path.of(text(device, "certFile")))) {
                CertificateFactory.getInstance("X.509")
                        .generateCertificates(file)
                        .forEach(certificate -> chain.add((X509Certificate) certificate));
            }
            String digits = Files.readString(Path.of(text(device, "keyFile"))).replaceAll("-----.*-----|\\s", "");
            key = KeyFactory.getInstance("EC").generatePrivate(new PKCS8EncodedKeySpec(Base64.getDecoder().decode(digits)));
        }

        @Override
        public String getClientCertificateCommonName() {
            return id;
        }

        @Override
        public X509Certificate getClientCertificate() {
            return chain.getFirst();
        }

        @Override
        public Key getClientPrivateKey() {
            return key;
        }

        @Override
        public Collection<X509Certificate> getIntermediateCertificatesChain() {
            return chain.subList(1, chain.size());
        }
    }

    private static String text(JsonObject object, String field) {
        return object.get(field).getAsString();
    }

    private static JsonObject enroll(String attestation, boolean isGroup) {
        return Kit.runner("enroll", "prefix", "java-dps", "attestation", attestation, "group", isGroup)
                .getAsJsonObject();
    }

    private static void assigned(JsonObject device, ProvisioningDeviceClientTransportProtocol protocol) throws Exception {
        String id = text(device, "id");
        SecurityProvider security = device.has("key")
                ? new SecurityProviderSymmetricKey(text(device, "key").getBytes(StandardCharsets.UTF_8), id)
                : new FromFiles(device);
        ProvisioningDeviceClient client =
                ProvisioningDeviceClient.create(Kit.hostName(), text(device, "scope"), protocol, security);
        try {
            // Over MQTT and AMQP, the client waits for a minute if the response arrives before it has begun to wait.
            Callable<ProvisioningDeviceClientRegistrationResult> register = () -> client.registerDeviceSync(2 * WAIT_S);
            ProvisioningDeviceClientRegistrationResult result = switch (protocol) {
                case AMQPS, AMQPS_WS -> ProvisioningReactor.run(client, register);
                default -> register.call();
            };
            equal(
                    result.getProvisioningDeviceClientStatus(),
                    ProvisioningDeviceClientStatus.PROVISIONING_DEVICE_STATUS_ASSIGNED,
                    "status");
            equal(List.of(result.getIothubUri(), result.getDeviceId()), List.of("localhost", id), "assignment");
        } finally {
            client.close();
        }
    }

    /** A device with an individual enrollment and a device of a group register. */
    private static void provisions(String attestation, ProvisioningDeviceClientTransportProtocol protocol) throws Exception {
        for (boolean isGroup : List.of(false, true)) {
            JsonObject device = enroll(attestation, isGroup);
            assigned(device, protocol);
            JsonObject twin = expect("GET", "/twins/" + text(device, "id"), null).getAsJsonObject();
            equal(text(twin.getAsJsonObject("tags"), "enrolled"), text(device, "id"), "tags");
            equal(text(twin, "authenticationType"), device.has("key") ? "sas" : "selfSigned", "credential");
        }
    }

    private static ProvisioningServiceClient service() {
        return new ProvisioningServiceClient(Kit.policy("iothubowner"));
    }

    private static QuerySpecification everything() {
        return new QuerySpecificationBuilder("*", QuerySpecificationBuilder.FromType.ENROLLMENTS).createSqlQuery();
    }

    /** The IDs on all pages. */
    private static <T> List<String> listed(Query query, Class<T> type, Function<T, String> id) {
        List<String> found = new ArrayList<>();
        while (query.hasNext()) {
            for (Object item : query.next().getItems()) {
                found.add(id.apply(type.cast(item)));
            }
        }
        return found;
    }

    private static IndividualEnrollment withGeneratedKeys() {
        return new IndividualEnrollment("java-service-" + UUID.randomUUID(), new SymmetricKeyAttestation("", ""));
    }

    private static void enrollments() throws Exception {
        ProvisioningServiceClient service = service();
        List<IndividualEnrollment> all = List.of(withGeneratedKeys(), withGeneratedKeys(), withGeneratedKeys());
        String id = all.getFirst().getRegistrationId();
        IndividualEnrollment created = service.createOrUpdateIndividualEnrollment(all.getFirst());
        IndividualEnrollment read = service.getIndividualEnrollment(id);
        read.setInitialTwin(new TwinState(new TwinCollection(Map.<String, Object>of("site", "b")), null));
        IndividualEnrollment changed = service.createOrUpdateIndividualEnrollment(read);
        equal(changed.getInitialTwin().getTags().get("site"), "b", "tags");
        SymmetricKeyAttestation keys = (SymmetricKeyAttestation)
                service.getIndividualEnrollmentAttestationMechanism(id).getAttestation();
        equal(keys.getPrimaryKey(), ((SymmetricKeyAttestation) created.getAttestation()).getPrimaryKey(), "key");
        fails(
                "a stale ETag",
                ProvisioningServiceClientPreconditionFailedException.class,
                () -> service.deleteIndividualEnrollment(created));
        BulkEnrollmentOperationResult result = service.runBulkEnrollmentOperation(BulkOperationMode.CREATE, all);
        equal(result.getErrors().stream().map(error -> error.getRegistrationId()).toList(), List.of(id), "failures");
        Query query = service.createIndividualEnrollmentQuery(everything(), 2);
        List<String> found = listed(query, IndividualEnrollment.class, IndividualEnrollment::getRegistrationId);
        check(all.stream().allMatch(one -> found.contains(one.getRegistrationId())), "all are listed: " + found);
        service.deleteIndividualEnrollment(changed);
        fails("deleted", ProvisioningServiceClientNotFoundException.class, () -> service.getIndividualEnrollment(id));
    }

    private static void groups() throws Exception {
        ProvisioningServiceClient service = service();
        JsonObject device = enroll("x509", true);
        String id = text(device, "id");
        EnrollmentGroup group = service.createOrUpdateEnrollmentGroup(service.getEnrollmentGroup(id));
        X509Attestation attestation = (X509Attestation) group.getAttestation();
        equal(attestation.getPrimaryX509CertificateInfo().getSubjectName(), "CN=" + id + "-root", "the group's CA");
        Query groups = service.createEnrollmentGroupQuery(everything(), 2);
        check(listed(groups, EnrollmentGroup.class, EnrollmentGroup::getEnrollmentGroupId).contains(id), "listed");
        assigned(device, ProvisioningDeviceClientTransportProtocol.HTTPS);
        Query states = service.createEnrollmentGroupRegistrationStateQuery(everything(), id);
        equal(listed(states, DeviceRegistrationState.class, DeviceRegistrationState::getDeviceId), List.of(id), "states");
        DeviceRegistrationState state = service.getDeviceRegistrationState(id);
        equal(state.getStatus(), EnrollmentStatus.ASSIGNED, "status");
        service.deleteDeviceRegistrationState(state);
        service.deleteEnrollmentGroup(group);
        fails("deleted", ProvisioningServiceClientNotFoundException.class, () -> service.getEnrollmentGroup(id));
    }
}

package cases;

import static cases.Kit.WAIT_S;
import static cases.Kit.check;
import static cases.Kit.equal;
import static cases.Kit.fails;
import static cases.Kit.id;
import static cases.Kit.newDevice;
import static cases.Kit.policy;
import static cases.Kit.until;

import cases.Device.Transport;
import com.google.gson.JsonObject;
import com.microsoft.azure.sdk.iot.device.DeviceClient;
import com.microsoft.azure.sdk.iot.device.twin.DirectMethodResponse;
import com.microsoft.azure.sdk.iot.service.exceptions.IotHubNotFoundException;
import com.microsoft.azure.sdk.iot.service.jobs.DirectMethodsJobOptions;
import com.microsoft.azure.sdk.iot.service.jobs.ScheduledJob;
import com.microsoft.azure.sdk.iot.service.jobs.ScheduledJobStatus;
import com.microsoft.azure.sdk.iot.service.jobs.ScheduledJobType;
import com.microsoft.azure.sdk.iot.service.jobs.ScheduledJobsClient;
import com.microsoft.azure.sdk.iot.service.query.JobQueryResponse;
import com.microsoft.azure.sdk.iot.service.query.QueryClient;
import com.microsoft.azure.sdk.iot.service.twin.Twin;
import com.microsoft.azure.sdk.iot.service.twin.TwinClient;
import java.util.ArrayList;
import java.util.Date;
import java.util.List;
import java.util.Map;
import java.util.UUID;

/** Scheduled jobs with {@code iot-service-client} (Java). */
final class Jobs {
    private static final int HOUR_S = 3600;

    private Jobs() {}

    static void register() {
        Runner.test("service.java.jobs", "single", Jobs::twinsMethodsAndCancelling);
    }

    private static ScheduledJob completed(ScheduledJobsClient jobs, String job) throws Exception {
        until("the job's end", () -> jobs.get(job).getJobStatus() == ScheduledJobStatus.completed);
        return jobs.get(job);
    }

    private static void twinsMethodsAndCancelling() throws Exception {
        JsonObject identity = newDevice("java-job");
        String condition = "DeviceId IN ['" + id(identity) + "']";
        String run = UUID.randomUUID().toString();
        ScheduledJobsClient jobs = new ScheduledJobsClient(policy("service"));

        Twin patch = new Twin(id(identity));
        patch.getDesiredProperties().put("interval", "60s");
        jobs.scheduleUpdateTwin("t-" + run, condition, patch, new Date(), HOUR_S);
        equal(completed(jobs, "t-" + run).getJobStatistics().getSucceededCount(), 1, "changed twins");
        Twin twin = new TwinClient(policy("service")).get(id(identity));
        equal(twin.getDesiredProperties().get("interval"), "60s", "desired property");

        DeviceClient device = Device.opened(identity, Transport.AMQPS);
        device.subscribeToMethods(
                (_, payload, _) -> new DirectMethodResponse(202, payload.getPayloadAsJsonElement()), null);
        DirectMethodsJobOptions options = DirectMethodsJobOptions.builder()
                .payload(Map.of("delay", 1))
                .methodResponseTimeoutSeconds(WAIT_S)
                .maxExecutionTimeSeconds(HOUR_S)
                .build();
        jobs.scheduleDirectMethod("m-" + run, condition, "reboot", new Date(), options);
        equal(completed(jobs, "m-" + run).getJobStatistics().getSucceededCount(), 1, "called devices");
        String results = "SELECT * FROM devices.jobs WHERE devices.jobs.jobId = ";
        equal(jobs.query(results + "'t-" + run + "'").next().getDeviceId(), id(identity), "device of the result");
        // The SDK's ScheduledJob can't be constructed from a result of a method, so this query is raw.
        String result = new QueryClient(policy("service")).queryRaw(results + "'m-" + run + "'").next();
        check(result.contains("\"status\":202"), "the method's status: " + result);
        device.close();

        Date tomorrow = new Date(System.currentTimeMillis() + 24 * HOUR_S * 1000L);
        ScheduledJob later = jobs.scheduleUpdateTwin("l-" + run, condition, patch, tomorrow, HOUR_S);
        equal(later.getJobStatus(), ScheduledJobStatus.scheduled, "status");
        equal(later.getStartTime().getTime() / 1000, tomorrow.getTime() / 1000, "start time");
        equal(jobs.cancel("l-" + run).getJobStatus(), ScheduledJobStatus.cancelled, "status");
        List<String> listed = new ArrayList<>();
        JobQueryResponse pages = jobs.query(ScheduledJobType.scheduleUpdateTwin, ScheduledJobStatus.cancelled);
        while (pages.hasNext()) {
            listed.add(pages.next().getJobId());
        }
        check(listed.contains("l-" + run) && !listed.contains("t-" + run), "cancelled jobs: " + listed);
        fails("an unknown job", IotHubNotFoundException.class, () -> jobs.get("none-" + run));
    }
}

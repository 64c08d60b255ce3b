// The Kafka Streams job of the case `cluster.kafka.streams`. It joins device messages with the table of their sites, and
// collects the message numbers of each site and minute. A set is the same after a repeated message, so the result is
// exact although Kafka Streams processes at least once.
//
// Started by python/analytics.py with the arguments CLIENT_PROPERTIES TOPIC DIRECTORY. A message is "NUMBER TIME_MS".

import java.io.FileReader;
import java.time.Duration;
import java.util.Arrays;
import java.util.Properties;
import java.util.stream.Collectors;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.KTable;
import org.apache.kafka.streams.kstream.Repartitioned;
import org.apache.kafka.streams.kstream.TimeWindows;

public class SiteWindows {
  public static void main(String[] arguments) throws Exception {
    var config = new Properties();
    try (var file = new FileReader(arguments[0])) {
      config.load(file);
    }
    config.put("application.id", "site-windows");
    config.put("state.dir", arguments[2]);
    config.put("default.key.serde", Serdes.StringSerde.class);
    config.put("default.value.serde", Serdes.StringSerde.class);
    config.put("commit.interval.ms", 500);
    config.put("repartition.purge.interval.ms", 500);
    config.put("task.timeout.ms", config.get("default.api.timeout.ms"));

    var builder = new StreamsBuilder();
    KTable<String, String> sites = builder.table("sites");
    Consumed<String, String> byDeviceTime =
        Consumed.with((record, _) -> Long.parseLong(record.value().toString().split(" ")[1]));
    builder.stream(arguments[1], byDeviceTime)
        .repartition(Repartitioned.<String, String>as("by-device").withNumberOfPartitions(2))
        .leftJoin(sites, (message, site) -> site + " " + message.split(" ")[0])
        .map((_, joined) -> KeyValue.pair(joined.split(" ")[0], joined.split(" ")[1]))
        .groupByKey(Grouped.as("by-site"))
        .windowedBy(TimeWindows.ofSizeAndGrace(Duration.ofMinutes(1), Duration.ofDays(1)))
        .reduce(SiteWindows::union)
        .toStream((window, _) -> window.key() + " " + window.window().start())
        .to("windows");

    var streams = new KafkaStreams(builder.build(), config);
    streams.setStateListener((state, _) -> {
      System.out.println("Kafka Streams is " + state);
      if (state == KafkaStreams.State.ERROR) {
        Runtime.getRuntime().halt(1);
      }
    });
    Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
    streams.start();
  }

  private static String union(String some, String others) {
    return Arrays.stream((some + "," + others).split(","))
        .map(Integer::valueOf).distinct().sorted().map(String::valueOf).collect(Collectors.joining(","));
  }
}

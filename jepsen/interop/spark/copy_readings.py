"""The Spark job of the case `cluster.kafka.spark`: copies each device message into JSON files, exactly once.

Started by `python/analytics.py` as `spark-submit copy_readings.py CLIENT_PROPERTIES TOPIC DIRECTORY`. It keeps Spark's
default `failOnDataLoss`, so it ends if the hub reports offsets that it can't read.
"""

import sys
from pathlib import Path

from pyspark.sql import SparkSession

properties, topic, directory = sys.argv[1:]
client = dict(line.split("=", 1) for line in Path(properties).read_text(encoding="utf-8").splitlines())
# If a node dies during a request for offsets, Kafka's admin client can wait for that node until its timeout. So the job
# keeps the default timeout of a minute, and spends the case's waiting time on more attempts.
wait_ms = int(client.pop("default.api.timeout.ms"))
query = (
    SparkSession.builder.config("spark.log.level", "WARN")
    .getOrCreate()
    .readStream.format("kafka")
    .options(**{f"kafka.{name}": value for name, value in client.items()})
    .option("subscribe", topic)
    .option("startingOffsets", "earliest")
    .option("kafkaConsumer.pollTimeoutMs", wait_ms)
    .option("fetchOffset.numRetries", wait_ms // 60_000)
    .load()
    .selectExpr("partition", "offset", "string(key) AS device", "string(value) AS body")
    .writeStream.format("json")
    .option("checkpointLocation", f"{directory}/checkpoint")
    .trigger(processingTime="1 second")
    .start(f"{directory}/rows")
)
query.awaitTermination()

import static org.apache.spark.sql.functions.expr;

import java.util.List;
import org.apache.spark.api.java.function.VoidFunction2;
import org.apache.spark.sql.Dataset;
import org.apache.spark.sql.Row;
import org.apache.spark.sql.SparkSession;
import org.apache.spark.sql.streaming.DataStreamReader;
import org.apache.spark.sql.streaming.DataStreamWriter;
import org.apache.spark.sql.streaming.Trigger;

/**
 * Spark follow|finish BOOTSTRAP NAME CHECKPOINTS FILES SINCE_MS: three queries of the topic NAME-numbers. A number is its own time in seconds.
 *
 * <ul>
 *   <li>The sum of each block of 500 numbers goes into FILES/sums, when no more of it can come.
 *   <li>Each new value of such a sum goes into the topic NAME-sums.
 *   <li>The numbers that were written from SINCE_MS on go into FILES/since, a directory for each batch.
 * </ul>
 *
 * `follow` goes on until it is killed. `finish` ends when all is read, and prints what FILES/sums holds: block, sum, count.
 */
class Spark {
    static final String BLOCK = "500 seconds";
    static final String LATE = "5000 seconds"; // how far partitions may be apart, for example when the leader of one is killed

    public static void main(String[] arguments) throws Exception {
        String bootstrap = arguments[1];
        String name = arguments[2];
        String checkpoints = arguments[3];
        String files = arguments[4];
        SparkSession spark = SparkSession.builder()
                .master("local[2]")
                .config("spark.driver.bindAddress", "127.0.0.1")
                .config("spark.driver.host", "127.0.0.1")
                .config("spark.ui.enabled", false)
                .config("spark.sql.shuffle.partitions", 2)
                .getOrCreate();
        Dataset<Row> sums = numbers(spark.readStream().option("startingOffsets", "earliest"), bootstrap, name)
                .withColumn("at", expr("timestamp_seconds(number)"))
                .withWatermark("at", LATE)
                .groupBy(expr("window(at, '" + BLOCK + "')"))
                .agg(expr("sum(number) AS sum"), expr("count(*) AS count"))
                .selectExpr("CAST(window.start AS BIGINT) AS block", "sum", "count");

        DataStreamWriter<Row> closed = sums.writeStream()
                .format("json")
                .outputMode("append")
                .option("path", files + "/sums")
                .option("checkpointLocation", checkpoints + "/files");
        DataStreamWriter<Row> topic = sums.selectExpr("CAST(block AS STRING) AS key", "CAST(sum AS STRING) AS value")
                .writeStream()
                .format("kafka")
                .outputMode("update")
                .option("kafka.bootstrap.servers", bootstrap)
                .option("topic", name + "-sums")
                .option("checkpointLocation", checkpoints + "/topic");
        // A batch that comes again has the same id and the same records, and replaces what it has written.
        VoidFunction2<Dataset<Row>, Long> byId = (batch, id) -> batch.write().mode("overwrite").csv(files + "/since/" + id);
        DataStreamWriter<Row> since = numbers(spark.readStream().option("startingTimestamp", arguments[5]), bootstrap, name)
                .writeStream()
                .foreachBatch(byId)
                .option("checkpointLocation", checkpoints + "/since");

        for (DataStreamWriter<Row> writer : List.of(closed, topic, since)) {
            if (arguments[0].equals("finish")) {
                writer.trigger(Trigger.AvailableNow()).start().awaitTermination();
            } else {
                writer.start();
            }
        }
        if (arguments[0].equals("follow")) {
            try {
                spark.streams().awaitAnyTermination();
            } catch (Exception failure) {
                // Who watches the process learns that a query has ended.
                failure.printStackTrace();
                Runtime.getRuntime().halt(1);
            }
        }
        spark.read()
                .schema("block BIGINT, sum BIGINT, count BIGINT")
                .json(files + "/sums")
                .collectAsList()
                .forEach(row -> System.out.println(row.getLong(0) + " " + row.getLong(1) + " " + row.getLong(2)));
        spark.stop();
    }

    static Dataset<Row> numbers(DataStreamReader from, String bootstrap, String name) {
        return from.format("kafka")
                .option("kafka.bootstrap.servers", bootstrap)
                .option("subscribe", name + "-numbers")
                .load()
                .selectExpr("CAST(CAST(value AS STRING) AS BIGINT) AS number");
    }
}

//! Moves under the throttle of `kafka-reassign-partitions`.

use timberline_kafka::messages::incremental_alter_configs as alter;
use timberline_mirror::KafkaConnection;

use crate::harness::run;
use crate::trio::{Trio, assert_each_once};

const RECORDS: usize = 30_000;

async fn throttle(address: &str, broker: u16) {
    let request = alter::Request {
        resources: vec![alter::AlterConfigsResource {
            resource_type: 4,
            resource_name: broker.to_string(),
            configs: vec![alter::AlterableConfig {
                name: "leader.replication.throttled.rate".to_owned(),
                config_operation: 0,
                value: Some("65536".to_owned()),
            }],
        }],
        validate_only: false,
    };
    let mut connection = KafkaConnection::open_as("test", address, None)
        .await
        .unwrap();
    let response = connection.request(&request, 1..=1).await.unwrap();
    assert_eq!(response.responses[0].error_code, 0);
}

#[test]
fn a_small_partition_moves_at_the_throttled_rate() {
    let trio = Trio::start(&[]);
    trio.wait_healthy(&|_| {});
    let tl = |line: &str, input: &[u8]| run(trio.command(&Vec::from_iter(line.split(' '))), input);
    tl("topic create t --partitions 1 --replication-factor 1", b"").ok();
    let numbers = Vec::from_iter((0..RECORDS).map(|number| number.to_string() + "\n"));
    for batch in numbers.chunks(RECORDS / 10) {
        tl("produce t", batch.concat().as_bytes()).ok();
    }
    let leader = tl("partition list t -o json", b"").json()[0]["leader"]
        .as_u64()
        .unwrap() as u16;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(throttle(&trio.kafka(leader), leader));

    let (next, began) = (leader % 3 + 1, std::time::Instant::now());
    assert_eq!(
        tl(&format!("partition move t 0 --to {next} --wait"), b"").code,
        0
    );
    // The records have more than 300 KB.
    assert!(began.elapsed().as_secs() >= 4);
    assert_each_once(&tl("consume t --from beginning --until-end", b""), RECORDS);
}

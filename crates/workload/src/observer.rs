//! Observes leaders and in-sync replicas through the client API.

use std::time::{Duration, Instant};

use timberline_client::{Client, ClientOptions, TopicInfo};

use crate::error::Result;

/// Poll interval, which trades failover timing precision against broker load.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A short timeout, so that the client quickly fails over from an unresponsive broker.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Polls the cluster for one topic's metadata. Clones share the connection.
#[derive(Clone)]
pub struct Observer {
    client: Client,
    topic: String,
}

impl Observer {
    pub async fn connect(options: ClientOptions, topic: &str) -> Result<Observer> {
        // Disable the metadata cache.
        let options = options
            .metadata_max_age(Duration::ZERO)
            .connect_timeout(Duration::from_secs(1))
            .request_timeout(RESPONSE_TIMEOUT);
        Ok(Observer {
            client: Client::connect(options).await?,
            topic: topic.to_owned(),
        })
    }

    /// Fetches the topic's current metadata.
    pub async fn fetch(&self) -> Result<TopicInfo> {
        self.fetch_topic(&self.topic).await
    }

    /// Fetches another topic's metadata.
    pub async fn fetch_topic(&self, topic: &str) -> Result<TopicInfo> {
        Ok(self.client.metadata(topic).await?)
    }

    /// Returns the current controller.
    pub(crate) async fn controller(&self) -> Result<Option<i32>> {
        Ok(self.client.cluster().await?.controller_id)
    }

    /// Waits until every partition has a leader that is not in `gone`. Returns `None` if the
    /// deadline passes.
    pub(crate) async fn wait_for_failover(&self, gone: &[i32], until: Instant) -> Option<Instant> {
        while Instant::now() < until {
            if let Ok(topic) = self.fetch().await
                && is_led_without(&topic, gone)
            {
                return Some(Instant::now());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }
}

/// Whether every partition has a leader that is not in `gone`.
pub(crate) fn is_led_without(topic: &TopicInfo, gone: &[i32]) -> bool {
    let mut leaders = topic.partitions.iter().map(|info| info.leader_id);
    leaders.all(|leader| leader.is_some_and(|leader| !gone.contains(&leader)))
}

/// Whether every partition has a leader and a full set of in-sync replicas.
pub fn is_fully_replicated(topic: &TopicInfo, replicas: usize) -> bool {
    topic.partitions.iter().all(|info| {
        info.leader_id.is_some()
            && info.replicas.len() >= replicas
            && info.in_sync.len() == info.replicas.len()
            && info.offline.is_empty()
    })
}

/// Whether every partition is led by its preferred (first) replica.
pub(crate) fn are_preferred(topic: &TopicInfo) -> bool {
    topic
        .partitions
        .iter()
        .all(|info| info.leader_id.is_some() && info.leader_id == info.replicas.first().copied())
}

/// The broker that leads the most partitions. Ties go to the lowest ID.
pub(crate) fn busiest_leader(topic: &TopicInfo) -> Option<i32> {
    let mut counts = std::collections::BTreeMap::new();
    for leader in topic.partitions.iter().filter_map(|info| info.leader_id) {
        *counts.entry(leader).or_insert(0_u32) += 1;
    }
    let busiest = counts.into_iter().rev().max_by_key(|(_, count)| *count);
    busiest.map(|(leader, _)| leader)
}

#[cfg(test)]
mod tests {
    use timberline_client::PartitionInfo;

    use super::*;

    fn topic(leaders: &[Option<i32>]) -> TopicInfo {
        let info = |(leader, partition): (&Option<i32>, i32)| PartitionInfo {
            partition,
            leader_id: *leader,
            leader_epoch: 1,
            replicas: vec![1, 2, 3],
            in_sync: vec![1, 2, 3],
            ..PartitionInfo::default()
        };
        TopicInfo {
            partitions: leaders.iter().zip(0..).map(info).collect(),
            ..TopicInfo::default()
        }
    }

    #[test]
    fn busiest_leader_is_chosen_deterministically() {
        let leaders = [Some(3), Some(2), Some(2), None, Some(3), Some(1)];
        assert_eq!(busiest_leader(&topic(&leaders)), Some(2));
        assert_eq!(
            busiest_leader(&topic(&[Some(1), Some(3), Some(3)])),
            Some(3)
        );
        assert_eq!(busiest_leader(&topic(&[None])), None);
    }

    #[test]
    fn a_stale_leader_is_no_leader() {
        assert!(is_led_without(&topic(&[Some(1), Some(2)]), &[3]));
        assert!(!is_led_without(&topic(&[Some(1), Some(3)]), &[3]));
        assert!(!is_led_without(&topic(&[Some(1), None]), &[3]));
    }

    #[test]
    fn fully_replicated_requires_all_replicas_in_sync() {
        let mut single = topic(&[Some(1)]);
        assert!(is_fully_replicated(&single, 3));
        single.partitions[0].offline.push(3);
        assert!(!is_fully_replicated(&single, 3));
        single.partitions[0].offline.clear();
        single.partitions[0].in_sync.pop();
        assert!(!is_fully_replicated(&single, 3));
        single.partitions[0].replicas.pop();
        assert!(!is_fully_replicated(&single, 3));
        assert!(!is_fully_replicated(&topic(&[None]), 3));
    }
}

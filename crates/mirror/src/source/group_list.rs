//! Lists the source's groups. Each broker lists only the groups that it coordinates, so one whose
//! coordinator is down or moves between two requests is omitted without an error.

use std::collections::BTreeSet;

use timberline_kafka::messages::list_groups;

use super::{Group, Source, check, version};
use crate::Error;

/// The topics whose leaders coordinate groups, in Kafka and in Timberline.
const COORDINATOR_TOPICS: [&str; 3] = ["__consumer_offsets", "__groups", "__timberline_queues"];

impl Source {
    /// Lists the consumer and share groups. Also returns an error if the list may be incomplete.
    pub(crate) async fn groups(&mut self) -> Result<(Vec<Group>, Option<String>), Error> {
        let before = self.possible_coordinators().await?;
        let (mut groups, mut incomplete) = self.list_once().await?;
        if incomplete.is_none() {
            // The metadata can lag behind a move, and ACLs can hide the topics.
            let (mut again, error) = self.list_once().await?;
            let names: BTreeSet<_> = groups.iter().map(|group| &group.name).collect();
            again.retain(|group| !names.contains(&group.name));
            groups.extend(again);
            let is_stable = self.possible_coordinators().await? == before
                && before.iter().all(|id| self.addresses.contains_key(id));
            incomplete =
                error.or((!is_stable).then(|| "a coordinator is unavailable or moving".to_owned()));
        }
        let describe = |cause| format!("some source groups cannot be listed: {cause}");
        Ok((groups, incomplete.map(describe)))
    }

    /// The leaders of [`COORDINATOR_TOPICS`] and all live brokers, from current metadata.
    async fn possible_coordinators(&mut self) -> Result<Vec<i32>, Error> {
        let view = self.fetch_metadata().await?;
        let topics = COORDINATOR_TOPICS
            .iter()
            .filter_map(|name| view.topics.get(*name));
        let leaders = topics.flat_map(|topic| &topic.leaders);
        Ok(leaders.chain(self.addresses.keys()).copied().collect())
    }

    async fn list_once(&mut self) -> Result<(Vec<Group>, Option<String>), Error> {
        let mut incomplete = None;
        let mut groups = Vec::new();
        for broker in self.addresses.keys().copied().collect::<Vec<_>>() {
            let request = list_groups::Request::default();
            let response = match self
                .send_request(broker, &request, version::LIST_GROUPS)
                .await
            {
                // An unresponsive broker's groups will be listed by their next coordinator.
                Err(error) if error.is_retriable() => {
                    incomplete = Some(error);
                    continue;
                }
                response => response?,
            };
            if let Err(error) = check("the request to list groups", response.error_code) {
                incomplete = Some(error);
            }
            let group = |item: list_groups::ListedGroup| {
                // A group that only stores offsets has no protocol type.
                let is_shared = match item.protocol_type.as_str() {
                    "" | "consumer" | "streams" => false,
                    "share" => true,
                    _ => return None,
                };
                Some(Group {
                    name: item.group_id,
                    is_share_group: is_shared,
                })
            };
            groups.extend(response.groups.into_iter().filter_map(group));
        }
        Ok((groups, incomplete.map(|error| error.to_string())))
    }
}

//! Reports what one cluster has deleted but the other still has. The mirror never deletes copied
//! data, so that a mistake in the source cannot destroy both.

use std::collections::{BTreeSet, HashSet};

use crate::commit::limited;
use crate::groups::CHECKPOINT_GROUP_PREFIX;
use crate::labels::group_label;
use crate::source::SourceMetadata;
use crate::{Error, Mirror};

impl Mirror {
    /// Reports the copies that were deleted in the target. No write fails while the source is idle.
    pub(crate) async fn deleted_copies(&self) -> Vec<String> {
        let admin = self.client.admin();
        let ids: HashSet<_> = match limited("listing topics", admin.list_topics(true)).await {
            Ok(topics) => topics.iter().map(|topic| topic.id()).collect(),
            Err(error) => return vec![format!("could not list the target's topics: {error}")],
        };
        let deleted = self
            .partitions
            .values()
            .filter(|at| !ids.contains(&at.copy_id));
        deleted
            .map(|at| {
                format!(
                    "the copy of {} was deleted or is no longer accessible; run the mirror again",
                    at.topic
                )
            })
            .collect()
    }

    /// Describes the copied topics that the source no longer has.
    pub(crate) async fn deleted_topics(
        &self,
        view: &SourceMetadata,
    ) -> Result<BTreeSet<String>, Error> {
        let topics = self
            .checkpoints(&[])
            .await?
            .into_iter()
            .map(|checkpoint| checkpoint.topic);
        let deleted = topics.filter(|topic| {
            !topic.is_empty()
                && self.options.includes(topic, false)
                && !view.topics.contains_key(&**topic)
        });
        Ok(deleted
            .map(|topic| format!("{topic} was deleted in the source; its copy is kept"))
            .collect())
    }

    /// Describes the target's queues, and the offsets of its inactive groups, that the source lacks.
    pub(crate) async fn deleted_offsets(
        &mut self,
        view: &SourceMetadata,
    ) -> Result<Vec<String>, Error> {
        let (admin, mut notes) = (self.client.admin(), Vec::new());
        let (in_source, None) = self.source.groups().await? else {
            return Ok(notes);
        };
        let in_source: BTreeSet<_> = in_source.into_iter().map(|group| group.name).collect();
        // A target below the feature level of queues has none.
        for queue in admin
            .list_queues()
            .await
            .into_iter()
            .flat_map(|list| list.queues)
        {
            let is_mirrored =
                |topic: &String| view.has(topic, 0) && self.options.includes(topic, false);
            if !in_source.contains(&queue.group_id) && queue.topics.iter().any(is_mirrored) {
                notes.push(format!(
                    "{} is a queue only in the target; it may have been deleted in the source",
                    group_label(&queue.group_id)
                ));
            }
        }
        for group in admin.list_groups("").await?.groups {
            let name = &group.group_id;
            if group.members > 0 || name.starts_with(CHECKPOINT_GROUP_PREFIX) {
                continue;
            }
            let source = match in_source.contains(name) {
                true => self.source.offsets(name).await,
                false => Ok(Vec::new()),
            };
            // Copying and verification report groups that cannot be read.
            let (Ok(source), Ok(target)) = (source, admin.group_offsets(name, &[]).await) else {
                continue;
            };
            let source: BTreeSet<_> = source
                .iter()
                .map(|offset| (&*offset.topic, offset.partition))
                .collect();
            let mut mirrored = target.iter().filter(|offset| {
                view.has(&offset.topic, offset.partition)
                    && self.options.includes(&offset.topic, false)
            });
            if let Some(extra) =
                mirrored.find(|offset| !source.contains(&(&offset.topic, offset.partition)))
            {
                notes.push(format!("{} has offsets for {} only in the target; they may have been deleted in the source", group_label(name), extra.topic));
            }
        }
        Ok(notes)
    }
}

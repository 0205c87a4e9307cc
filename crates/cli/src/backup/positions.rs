//! The `--to-point` option of `group seek` and `queue reset`.

use std::io::{Write, stderr};

use timberline_client::{Admin, PointChoice, ResetTarget, ResetTo};

use super::point_name;
use crate::failure::Failure;

/// The positions that a group or queue had at a point. Without `topics`, those in the topics that
/// still have their names. A partition without a position starts at its beginning.
pub(crate) async fn targets(
    admin: &Admin,
    (group, is_queue): (&str, bool),
    point: PointChoice,
    (topics, partitions): (&[String], &[i32]),
) -> Result<Vec<ResetTarget>, Failure> {
    let saved = admin.saved_positions(group, is_queue, point).await?;
    let (name, mut positions) = (point_name(saved.point()), saved.positions);
    let advice =
        "Restore the topic from that point first, and name it with --topic if it has a new name.";
    let is_missing = |topic: &&String| positions.iter().all(|at| at.topic != **topic);
    if let Some(topic) = topics.iter().find(is_missing) {
        let cause = format!("{group} had no position in the records of {topic} at {name}");
        return Err(Failure::failed(cause).next(advice));
    }
    if let Some(topic) = saved.replaced_topics.first().filter(|_| topics.is_empty()) {
        let cause = format!("{group} read {topic} at {name}, but that topic has been replaced");
        return Err(Failure::failed(cause).next(
            "Restore the topic from that point first, or name the other topics with --topic.",
        ));
    }
    positions.retain(|at| {
        (topics.contains(&at.topic) || topics.is_empty() && at.topic == at.saved_topic)
            && (partitions.is_empty() || partitions.contains(&at.partition))
    });
    if positions.is_empty() {
        let cause =
            format!("none of the partitions that {group} read at {name} exists under its name");
        return Err(Failure::failed(cause).next(advice));
    }
    // Ignore a closed standard error.
    let _ = writeln!(stderr(), "using {name}");
    let targets = positions.into_iter().map(|at| ResetTarget {
        topic: at.topic,
        partitions: vec![at.partition],
        to: at.offset.map_or(ResetTo::Earliest, ResetTo::Offset),
    });
    Ok(targets.collect())
}

//! Finds queues whose dead letters return to them through other queues.

use std::collections::{HashMap, HashSet, VecDeque};

use timberline_proto::v1::QueueSummary;

/// A search ends after this many queues, so that a listing takes linear time.
const VISITED_MAX: usize = 100;

/// Sets each queue's `dead_letter_loop`. `targets` has their dead-letter topics.
pub(super) fn mark_loops(queues: &mut [QueueSummary], targets: &[String]) {
    let mut readers = HashMap::<&str, Vec<usize>>::new();
    for (index, queue) in queues.iter().enumerate() {
        for topic in &queue.topics {
            readers.entry(topic).or_default().push(index);
        }
    }
    let find = |start: usize| {
        let (mut paths, mut visited) = (VecDeque::from([vec![start]]), HashSet::new());
        while let Some(path) = paths.pop_front() {
            let target = path.last().map(|last| targets[*last].as_str());
            let next = target.and_then(|topic| readers.get(topic));
            for &reader in next.into_iter().flatten().take(VISITED_MAX) {
                if reader == start {
                    return path.iter().map(|at| queues[*at].group_id.clone()).collect();
                }
                if visited.len() < VISITED_MAX && visited.insert(reader) {
                    paths.push_back([&path[..], &[reader]].concat());
                }
            }
        }
        Vec::new()
    };
    let loops: Vec<_> = (0..queues.len()).map(find).collect();
    for (queue, found) in queues.iter_mut().zip(loops) {
        queue.dead_letter_loop = found;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_queues_of_a_loop_are_marked() {
        let edges = [
            ("a", "b"),
            ("b", "c"),
            ("c", "a"),
            ("d", "a"),
            ("e", "e"),
            ("f", "g"),
        ];
        let mut queues = edges.map(|(name, _)| QueueSummary {
            group_id: name.to_owned(),
            topics: vec![name.to_owned()],
            ..QueueSummary::default()
        });
        mark_loops(&mut queues, &edges.map(|(_, target)| target.to_owned()));
        let loops = queues.map(|queue| queue.dead_letter_loop.concat());
        assert_eq!(loops, ["abc", "bca", "cab", "", "e", ""]);
    }
}

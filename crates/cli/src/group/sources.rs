//! The offsets that `timberline group seek` takes from another group or from a file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use timberline_client::{Admin, ResetTarget, ResetTo};

use crate::failure::{BAD_INPUT, Failure};
use crate::output::printable;

const FILE_BYTES_MAX: usize = 32 << 20;

/// By topic and partition.
type Offsets = BTreeMap<(String, i32), i64>;

pub(super) async fn of_group(admin: &Admin, group: &str) -> Result<Offsets, Failure> {
    let described = admin.describe_group(group, true).await?;
    if described.has_hidden_topics {
        let _ = writeln!(
            io::stderr(),
            "warning: skipping the topics of group {} that you may not describe",
            printable(group)
        );
    }
    let existing = described
        .partitions
        .into_iter()
        .filter(|at| !at.topic.is_empty());
    // Retention may have passed a committed offset.
    Ok(existing
        .filter_map(|at| {
            Some((
                (at.topic, at.partition),
                at.committed?.max(at.log_start.unwrap_or(0)),
            ))
        })
        .collect())
}

pub(super) fn of_file(path: &Path) -> Result<Offsets, Failure> {
    let read = |source: &mut dyn Read| io::read_to_string(source.take(FILE_BYTES_MAX as u64));
    let text = match path.as_os_str() == "-" {
        true => read(&mut io::stdin()),
        false => File::open(path).and_then(|mut file| read(&mut file)),
    };
    let failed = |problem: String| Failure::failed(format!("{}: {problem}", path.display()));
    let text = text.map_err(|error| failed(error.to_string()))?;
    if text.len() == FILE_BYTES_MAX {
        return Err(failed("the file is too large".to_owned()));
    }
    parse(&text).map_err(|problem| failed(problem).reason(BAD_INPUT))
}

fn parse(text: &str) -> Result<Offsets, String> {
    let mut offsets = Offsets::new();
    for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
        let content = line.split('#').next().unwrap_or_default();
        let words = content.split(|at: char| at.is_whitespace() || ",;\"\u{feff}".contains(at));
        let entry = match Vec::from_iter(words.filter(|word| !word.is_empty()))[..] {
            [] => continue,
            _ if content
                .trim_end_matches([',', ';'])
                .replace(';', ",")
                .contains(",,") =>
            {
                None
            }
            [_, heading, _] if heading.eq_ignore_ascii_case("partition") => continue,
            [topic, partition, offset] => partition
                .parse()
                .ok()
                .map(|partition| (topic.to_owned(), partition))
                .zip(offset.parse().ok()),
            _ => None,
        };
        let Some((partition @ (_, 0..), offset @ 0..)) = entry else {
            return Err(format!("line {number}: expected TOPIC PARTITION OFFSET"));
        };
        if offsets
            .insert(partition, offset)
            .is_some_and(|earlier| earlier != offset)
        {
            return Err(format!(
                "line {number}: an earlier line has another offset for this partition"
            ));
        }
    }
    Ok(offsets)
}

/// An empty list selects all topics or partitions.
pub(super) fn targets(
    mut offsets: Offsets,
    topics: &[String],
    partitions: &[i32],
) -> Result<Vec<ResetTarget>, Failure> {
    offsets.retain(|(topic, number), _| {
        (topics.is_empty() || topics.contains(topic))
            && (partitions.is_empty() || partitions.contains(number))
    });
    let is_covered = |topic: &String| {
        offsets.keys().any(|(known, _)| known == topic)
            && partitions
                .iter()
                .all(|number| offsets.contains_key(&(topic.clone(), *number)))
    };
    if offsets.is_empty() || !topics.iter().all(is_covered) {
        return Err(Failure::failed(
            "the source lacks offsets for the selected partitions; nothing was changed",
        ));
    }
    let target = |((topic, number), offset)| ResetTarget {
        topic,
        partitions: vec![number],
        to: ResetTo::Offset(offset),
    };
    Ok(offsets.into_iter().map(target).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_rpk_kafka_and_spreadsheets_are_read() {
        for text in [
            "t 1 5",
            "t,1,5\n\n",
            "\u{feff}Topic;Partition;Offset\r\n\"t\";1;5\r\n",
            "# note\rt\t1\t5",
        ] {
            assert_eq!(parse(text), Ok([(("t".to_owned(), 1), 5)].into()), "{text}");
        }
        for text in [
            "t 1",
            "t,1,\"5,000\"",
            "t 1 -1",
            "t,,\"0,005\"",
            "t 1 1.2E+09",
            "t 1 5\nt 1 6",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}

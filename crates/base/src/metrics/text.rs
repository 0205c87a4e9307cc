//! A streaming writer for the Prometheus text format. Metrics without samples get no header.

use std::fmt::Write;

use crate::metrics::catalog::Spec;

/// A metrics response being built in the Prometheus text format.
#[derive(Default)]
pub struct Text {
    text: String,
}

impl Text {
    /// Appends to existing text.
    pub fn appending_to(text: String) -> Text {
        Text { text }
    }

    /// Starts a metric. Each metric may appear only once.
    pub fn metric<'a>(&'a mut self, spec: &'a Spec) -> Samples<'a> {
        Samples {
            text: &mut self.text,
            spec,
            begun: false,
        }
    }

    /// Writes a metric without labels.
    pub fn unlabeled(&mut self, spec: &Spec, value: impl Number) {
        self.metric(spec).add(&[], value);
    }

    pub fn finish(self) -> String {
        self.text
    }
}

/// The samples of one metric.
pub struct Samples<'a> {
    text: &'a mut String,
    spec: &'a Spec,
    begun: bool,
}

impl Samples<'_> {
    /// Writes one sample with the given label values.
    pub fn add(&mut self, labels: &[&str], value: impl Number) {
        let Spec { name, .. } = *self.spec;
        debug_assert_eq!(labels.len(), self.spec.labels.len(), "{name}");
        if !std::mem::replace(&mut self.begun, true) {
            let (kind, help) = (self.spec.kind.name(), self.spec.help);
            let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        }
        self.text.push_str(name);
        for (at, (label, value)) in self.spec.labels.iter().zip(labels).enumerate() {
            self.text.push(if at == 0 { '{' } else { ',' });
            self.text.push_str(label);
            self.text.push_str("=\"");
            escape(value, self.text);
            self.text.push('"');
        }
        if !labels.is_empty() {
            self.text.push('}');
        }
        self.text.push(' ');
        value.write(self.text);
        self.text.push('\n');
    }
}

/// Escapes a label value for the Prometheus text format.
fn escape(value: &str, into: &mut String) {
    for character in value.chars() {
        match character {
            '\\' => into.push_str("\\\\"),
            '"' => into.push_str("\\\""),
            '\n' => into.push_str("\\n"),
            other => into.push(other),
        }
    }
}

/// A type that can be written as a sample value.
pub trait Number {
    fn write(self, into: &mut String);
}

macro_rules! numbers {
    ($($ty:ty)*) => { $(
        impl Number for $ty {
            fn write(self, into: &mut String) {
                let _ = write!(into, "{self}");
            }
        }
    )* };
}

numbers!(i32 i64 u64 usize f64);

impl Number for bool {
    fn write(self, into: &mut String) {
        into.push(if self { '1' } else { '0' });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::catalog::{BUILD_INFO, K_GROUP_OFFSET, TOPICS};

    #[test]
    fn samples_follow_their_header_and_label_values_are_escaped() {
        let mut text = Text::appending_to("# before\n".to_owned());
        text.metric(&BUILD_INFO);
        text.unlabeled(&TOPICS, 3usize);
        let mut samples = text.metric(&K_GROUP_OFFSET);
        samples.add(&["a\"b\\c\nd", "0", "t"], -1i64);
        samples.add(&["ü", "1", "t"], 0.5);
        let help = K_GROUP_OFFSET.help;
        assert_eq!(
            text.finish(),
            format!(
                "# before\n# HELP timberline_topics Topics, internal ones included.\n# TYPE timberline_topics gauge\ntimberline_topics 3\n\
                 # HELP kafka_consumergroup_current_offset {help}\n# TYPE kafka_consumergroup_current_offset gauge\n\
                 kafka_consumergroup_current_offset{{consumergroup=\"a\\\"b\\\\c\\nd\",partition=\"0\",topic=\"t\"}} -1\n\
                 kafka_consumergroup_current_offset{{consumergroup=\"ü\",partition=\"1\",topic=\"t\"}} 0.5\n"
            )
        );
    }
}

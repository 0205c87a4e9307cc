//! Names from the source, as they appear in messages.

/// Maximum characters of a group name in a message.
const NAME_CHARS_MAX: usize = 60;

/// Escapes and truncates a group name for messages.
pub(crate) fn group_label(group: &str) -> String {
    let name: String = group
        .chars()
        .take(NAME_CHARS_MAX)
        .flat_map(char::escape_debug)
        .collect();
    let more = if group.chars().count() > NAME_CHARS_MAX {
        "…"
    } else {
        ""
    };
    format!("group `{name}{more}`")
}

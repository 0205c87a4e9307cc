//! Generates the reference page, the commented default file and `explain` output from the key
//! declarations.

use std::fmt::Write;

use super::schema::Key;
use super::sections;

/// Generates the configuration reference, `docs/reference/configuration.md`.
#[cfg(test)]
pub(super) fn reference_markdown() -> String {
    let mut page = String::from(
        "# Configuration\n\nGenerated from `crates/config/src/sections`; do not edit by hand. Regenerate it with `UPDATE_DOCS=1 cargo test -p timberline-config`.\n\nFlags override environment variables (`TIMBERLINE_SECTION__KEY`), which override the TOML file (`--config FILE`). An unknown key or a value out of range is an error at startup. Sizes and durations include their unit: `\"64MiB\"`, `\"250ms\"`. In variables and flags, a list is `a,b` or `[\"a\", \"b\"]`. An empty variable counts as not set.\n",
    );
    for (section, about) in sections::sections() {
        let _ = writeln!(page, "\n## `[{section}]`\n\n{about}\n");
        page.push_str("| key | kind | default | range | what it does |\n|---|---|---|---|---|\n");
        for key in sections::keys().iter().filter(|key| key.section == section) {
            let range = key
                .range
                .as_ref()
                .map_or_else(String::new, |(low, high)| format!("`{low}` to `{high}`"));
            let _ = writeln!(
                page,
                "| `{}` | {} | `{}` | {range} | {} |",
                key.name, key.kind, key.default, key.documentation
            );
        }
    }
    page
}

/// Generates `config/timberline.toml`, a commented configuration file with every key at its
/// default.
#[cfg(test)]
pub(super) fn default_file() -> String {
    let mut file = String::from(
        "# Every key with its default. A broker needs none of them.\n\
         # The reference is docs/reference/configuration.md; `timberline explain SECTION.KEY` says what a key does.\n",
    );
    for (section, about) in sections::sections() {
        let _ = writeln!(file, "\n# {about}\n[{section}]");
        for key in sections::keys().iter().filter(|key| key.section == section) {
            let _ = writeln!(
                file,
                "# {}\n{} = {}",
                key.documentation, key.name, key.default
            );
        }
    }
    file
}

/// The topic configuration keys and their descriptions.
pub fn topic_keys() -> impl Iterator<Item = (&'static str, &'static str)> {
    let keys = timberline_state::topic::config::KEYS.iter();
    keys.map(|key| (key.name, key.documentation))
}

/// Describes a key for terminal output. Accepts `section.key` or a bare `key`, and returns `None`
/// for an unknown key.
pub fn explain(name: &str) -> Option<String> {
    let keys = sections::keys();
    let key: &Key = keys
        .iter()
        .find(|key| key.path() == name || key.environment() == name)
        .or_else(|| keys.iter().find(|key| key.name == name))?;
    let mut text = format!("{}\n  {}\n\n", key.path(), key.documentation);
    let _ = writeln!(text, "  kind         {}", key.kind);
    let _ = writeln!(text, "  default      {}", key.default);
    if let Some((low, high)) = &key.range {
        let _ = writeln!(text, "  range        {low} to {high}");
    }
    let _ = writeln!(text, "  environment  {}", key.environment());
    Some(text)
}

//! Generates `docs/reference/errors.md` from `timberline_proto::error::Reason`.

use std::fmt::Write;

use timberline_proto::error::{DOMAIN, Reason};

const INTRODUCTION: &str = "\
Every error that a broker reports has a *reason*: a stable identifier that clients can act on. It is sent in the
`google.rpc.ErrorInfo` of a gRPC status, or in `ItemError.reason` when one response covers many items. New reasons can be
added, but existing ones never change their meaning.

*Retriable* means that the same request can succeed later. `RetryInfo` or `retry_after_ms` gives the delay, if the broker
knows it. The error's metadata contains machine-readable details, such as `leader_id`.
";

/// Generates the contents of `docs/reference/errors.md`.
pub(crate) fn page() -> String {
    let mut out = String::from(
        "<!-- Generated from crates/proto/src/error.rs: UPDATE_DOCS=1 cargo test -p timberline-tests --test docs -->\n\n",
    );
    writeln!(
        out,
        "# Error reasons\n\n{INTRODUCTION}\nDomain: `{DOMAIN}`\n"
    )
    .unwrap();
    out.push_str(
        "| reason | what it means | gRPC code | retriable | what to do |\n|---|---|---|---|---|\n",
    );
    for reason in Reason::ALL {
        let retriable = if reason.is_retriable() { "yes" } else { "no" };
        let meaning = reason.meaning().replace('|', "\\|");
        let advice = reason.advice().replace('|', "\\|");
        writeln!(
            out,
            "| `{reason}` | {meaning} | `{}` | {retriable} | {advice} |",
            code_name(*reason)
        )
        .unwrap();
    }
    out
}

/// The canonical gRPC status name, such as `NOT_FOUND` for `NotFound`.
fn code_name(reason: Reason) -> String {
    let mut name = String::new();
    for (at, letter) in format!("{:?}", reason.code()).char_indices() {
        if at > 0 && letter.is_ascii_uppercase() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

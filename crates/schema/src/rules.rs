//! The rules of Confluent's data contracts, which only its serializers execute.

use serde_json::Value;

use crate::error::{Result, excerpt, fail};

/// Checks that records can be encoded without executing a schema's `ruleSet`. Returns a warning if
/// that skips a condition.
///
/// # Errors
/// A rule would change the records, as encryption does.
pub fn check_write_rules(rule_set: &Value) -> Result<Option<String>> {
    let lists = ["domainRules", "encodingRules"].map(|name| rule_set[name].as_array());
    let mut warning = None;
    for rule in lists.into_iter().flatten().flatten() {
        if rule["disabled"] == true || rule["mode"] == "READ" {
            continue;
        }
        let [name, kind] =
            ["name", "type"].map(|key| excerpt(rule[key].as_str().unwrap_or_default()));
        if rule["kind"] != "CONDITION" {
            fail!(
                "its {kind} rule `{name}` changes records and is not supported; write them with a serializer that executes it"
            );
        }
        warning.get_or_insert_with(|| {
            format!("its conditions, such as the {kind} rule `{name}`, are not checked")
        });
    }
    Ok(warning)
}

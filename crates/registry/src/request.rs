//! A request of the REST API.

use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::error::{Result, fail};

/// Fits the largest schema as a JSON string.
const BODY_BYTES_MAX: usize = 3 << 20;

/// A method, a decoded path and a query.
#[derive(Clone, Debug)]
pub struct Request {
    pub(crate) method: String,
    path: Vec<String>,
    query: Vec<(String, String)>,
    /// Omit the response fields that older clients reject.
    pub(crate) basic_fields: bool,
    pub(crate) highest_id: i32,
}

impl Request {
    /// `target` is the percent-encoded path and query.
    pub fn new(method: &str, target: &str, basic_fields: bool) -> Request {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        // `:.:` names the default context.
        let decode = |segment| {
            percent_decode_str(segment)
                .decode_utf8_lossy()
                .trim_start_matches(":.:")
                .to_owned()
        };
        let path = path.trim_start_matches('/');
        Request {
            method: method.to_owned(),
            path: path
                .strip_suffix('/')
                .unwrap_or(path)
                .split('/')
                .map(decode)
                .collect(),
            query: url::form_urlencoded::parse(query.as_bytes())
                .into_owned()
                .collect(),
            basic_fields,
            highest_id: 0,
        }
    }

    /// Reports the IDs up to this one as used, even if their reservation is not written yet.
    #[must_use]
    pub fn with_highest_id(self, highest_id: i32) -> Request {
        Request { highest_id, ..self }
    }

    pub(crate) fn path(&self) -> Vec<&str> {
        self.path.iter().map(String::as_str).collect()
    }

    /// Whether the request may produce records.
    pub fn is_change(&self) -> bool {
        matches!(
            (self.method.as_str(), &self.path()[..]),
            ("PUT" | "DELETE", _) | ("POST", ["subjects", _, "versions"])
        )
    }

    /// Whether a successful response cannot be outdated, because it has only an ID's schema.
    pub fn is_immutable(&self) -> bool {
        let is_by_id = matches!(
            self.path()[..],
            ["schemas", "ids" | "guids", _] | ["schemas", "ids", _, "schema"]
        );
        self.method == "GET" && is_by_id && !self.flag("fetchMaxId")
    }

    /// Whether Protobuf is wanted as a descriptor, for which it must be parsed.
    pub fn wants_descriptor(&self) -> bool {
        self.values("format").any(|format| format == "serialized")
    }

    pub(crate) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.query
            .iter()
            .filter(move |(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    pub(crate) fn flag(&self, name: &str) -> bool {
        self.values(name)
            .any(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Applies `offset` and `limit`.
    pub(crate) fn page<I: Iterator>(&self, items: I) -> std::iter::Take<std::iter::Skip<I>> {
        let number = |name| self.values(name).find_map(|value| value.parse().ok());
        items.skip(number("offset").unwrap_or(0)).take(
            number("limit")
                .filter(|limit| *limit > 0)
                .unwrap_or(usize::MAX),
        )
    }
}

pub(crate) fn parse_body(body: &[u8]) -> Result<Value> {
    if body.len() > BODY_BYTES_MAX {
        fail!(TOO_LARGE, "The request exceeds {BODY_BYTES_MAX} bytes");
    }
    match serde_json::from_slice(body) {
        Ok(object @ Value::Object(_)) => Ok(object),
        Err(error) if !body.is_empty() => {
            fail!(BAD_REQUEST, "The request is not valid JSON: {error}")
        }
        _ => fail!(UNPROCESSABLE, "The request must be a JSON object"),
    }
}

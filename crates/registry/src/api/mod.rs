//! Routes and authorizes the requests of the REST API.

mod candidate;
mod delete;
mod read;
mod register;
mod settings;

use serde_json::{Value, json};
use timberline_schema::{Format, SchemaId, excerpt};

use crate::access::{Access, Right};
use crate::definition::parse_guid;
use crate::error::{Error, Result, fail};
use crate::record::Record;
use crate::request::Request;
use crate::settings::{IMPORT, READ_WRITE, is_in_context};
use crate::state::{STORED_BYTES_MAX, State, Version};

const SUBJECT_BYTES_MAX: usize = 1024;

/// The result of a successful request.
#[derive(Debug)]
pub struct Outcome {
    /// The response, which is valid once the records are committed.
    pub body: String,
    /// To be appended as one batch, directly after the records of the state.
    pub records: Vec<Record>,
}

impl From<Value> for Outcome {
    fn from(json: Value) -> Outcome {
        Outcome::after(Vec::new(), &json)
    }
}

impl Outcome {
    fn after(records: Vec<Record>, json: &Value) -> Outcome {
        Outcome {
            body: json.to_string(),
            records,
        }
    }
}

struct Call<'a> {
    state: &'a State,
    access: &'a dyn Access,
    request: &'a Request,
    body: &'a [u8],
}

/// Handles a request.
///
/// # Errors
/// The error response.
pub fn handle(
    state: &State,
    access: &dyn Access,
    request: &Request,
    body: &[u8],
) -> Result<Outcome> {
    let call = Call {
        state,
        access,
        request,
        body,
    };
    let path = request.path();
    let scope = path.get(1).copied();
    match (request.method.as_str(), &path[..]) {
        ("GET", ["config"] | ["config", _]) => call.config(scope).map(Outcome::from),
        ("PUT", ["config"] | ["config", _]) => call.set_config(scope),
        ("DELETE", ["config"] | ["config", _]) => call.delete_config(scope),
        ("GET", ["mode"] | ["mode", _]) => call.mode(scope).map(Outcome::from),
        ("PUT", ["mode"] | ["mode", _]) => call.set_mode(scope),
        ("DELETE", ["mode"] | ["mode", _]) => call.delete_mode(scope),
        ("POST", ["subjects", subject, "versions"]) => call.register(subject),
        ("POST", ["subjects", subject]) => call.look_up(subject).map(Outcome::from),
        (
            "POST",
            [
                "compatibility",
                "subjects",
                subject,
                "versions",
                version @ ..,
            ],
        ) if version.len() <= 1 => call
            .check(subject, version.first().copied())
            .map(Outcome::from),
        ("DELETE", ["subjects", subject]) => call.delete_subject(subject),
        ("DELETE", ["subjects", subject, "versions", version]) => {
            call.delete_version(subject, version)
        }
        ("GET", ["schemas", "ids", _, "schema"] | ["subjects", _, "versions", _, "schema"]) => {
            let whole = call.get(&path[..path.len() - 1])?;
            Ok(Outcome {
                body: whole["schema"].as_str().unwrap_or_default().to_owned(),
                records: Vec::new(),
            })
        }
        ("GET", ["subjects", _]) => fail!(WRONG_METHOD, "HTTP 405 Method Not Allowed"),
        ("GET", _) => call.get(&path).map(Outcome::from),
        (_, ["subjects" | "schemas" | "config" | "mode", ..]) => {
            fail!(WRONG_METHOD, "HTTP 405 Method Not Allowed")
        }
        _ => no_route(),
    }
}

fn no_route<T>() -> Result<T> {
    fail!(NO_ROUTE, "HTTP 404 Not Found")
}

/// `None` is the latest version.
fn parse_version(text: &str) -> Result<Option<i32>> {
    match text.parse() {
        Ok(number @ 1..) => Ok(Some(number)),
        _ if text == "-1" || text.eq_ignore_ascii_case("latest") => Ok(None),
        _ => fail!(
            INVALID_VERSION,
            "The version '{}' is neither a positive 32-bit integer nor \"latest\"",
            excerpt(text)
        ),
    }
}

impl Call<'_> {
    fn get(&self, path: &[&str]) -> Result<Value> {
        let readable = |id: Option<SchemaId>| {
            self.state
                .readable_id(id.map_or_else(no_route, Ok)?, self.access)
        };
        let id = |text: &str| readable(text.parse().ok().map(SchemaId::Id));
        if let ["subjects", subject, ..] = path {
            self.access.require(Right::Read(subject))?;
        }
        match path {
            [""] => Ok(json!({})),
            ["contexts"] => Ok(json!(["."])),
            ["schemas"] => self.schemas(),
            ["schemas", "types"] => Ok(json!(Format::ALL.map(Format::name))),
            ["schemas", "ids", text] => self.schema(id(text)?),
            ["schemas", "ids", text, "subjects"] => Ok(self.subjects_of(id(text)?)),
            ["schemas", "ids", text, "versions"] => Ok(self.versions_of(id(text)?)),
            ["schemas", "guids", text] => {
                self.schema(readable(parse_guid(text).map(SchemaId::Guid))?)
            }
            ["subjects"] => Ok(self.subjects()),
            ["subjects", subject, "metadata"] => self.by_metadata(subject),
            ["subjects", subject, "versions"] => self.versions(subject),
            ["subjects", subject, "versions", version] => self.describe(
                subject,
                self.find(subject, version, self.request.flag("deleted"))?,
            ),
            ["subjects", subject, "versions", version, "referencedby"] => {
                let (number, _) = self.find(subject, version, true)?;
                Ok(self
                    .request
                    .page(self.referrers(subject, &[number], false).into_iter())
                    .collect())
            }
            _ => no_route(),
        }
    }

    fn latest(&self, subject: &str, with_deleted: bool) -> Result<(i32, Version)> {
        self.state
            .versions(subject, with_deleted)
            .next_back()
            .ok_or_else(|| Error::no_subject(subject))
    }

    fn find(&self, subject: &str, version: &str, with_deleted: bool) -> Result<(i32, Version)> {
        let wanted = parse_version(version)?;
        let latest = self.latest(subject, with_deleted)?;
        let Some(number) = wanted else {
            return Ok(latest);
        };
        match self.state.version(subject, number) {
            Some(found) if with_deleted || !found.is_deleted => Ok((number, found)),
            _ => fail!(NO_VERSION, "Version {number} not found."),
        }
    }

    fn check_writable(&self, subject: Option<&str>) -> Result<()> {
        match self.state.mode(subject) {
            READ_WRITE | IMPORT => Ok(()),
            mode => fail!(NOT_PERMITTED, "The mode {mode} allows no changes"),
        }
    }

    /// Checks that something can be stored for this subject.
    fn check_addable(&self, subject: &str) -> Result<()> {
        if is_in_context(subject) {
            fail!(INVALID_SUBJECT, "Contexts are not supported");
        }
        let is_invalid = |char: char| char.is_control() || char == char::REPLACEMENT_CHARACTER;
        if ["", ".", "..", "*", "__GLOBAL", "__EMPTY"].contains(&subject)
            || subject.len() > SUBJECT_BYTES_MAX
            || subject.contains(is_invalid)
        {
            fail!(
                INVALID_SUBJECT,
                "The subject '{}' is reserved, has control characters or exceeds {SUBJECT_BYTES_MAX} bytes",
                excerpt(subject)
            );
        }
        if self.state.stored_bytes() >= STORED_BYTES_MAX {
            fail!(
                NOT_PERMITTED,
                "The registry has reached {STORED_BYTES_MAX} bytes; delete schemas permanently"
            );
        }
        Ok(())
    }
}

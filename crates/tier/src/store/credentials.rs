//! Reads credentials from the environment or from a file.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::error::{OpenError, invalid};

/// The source of a cloud store's credentials. `docs/operating/stores.md` lists the names for each service.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Credentials {
    /// Environment variables.
    Environment,
    /// A file with the same names as `NAME = VALUE` lines, or Google's JSON key.
    File(PathBuf),
    /// A token file that the environment names, as on Kubernetes.
    WebIdentity,
    /// The metadata service of the container or the instance.
    Instance,
}

/// Looks up an environment variable.
pub(super) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A name and its value, or `None` if the value has two plausible readings.
type Assignment = (String, Option<String>);

const AMBIGUOUS: &str =
    "is ambiguous, because `#` or `;` may be part of it; put the value in double quotes";

/// The named values of a source.
pub(super) struct Values<'a> {
    environment: Environment<'a>,
    file: Option<(&'a Path, Vec<Assignment>)>,
}

impl<'a> Values<'a> {
    pub(super) fn of(
        credentials: &'a Credentials,
        environment: Environment<'a>,
    ) -> Result<Values<'a>, OpenError> {
        let file = match credentials {
            Credentials::File(path) => {
                let pairs = parse(&read_private(path)?);
                let pairs = pairs.map_err(|why| {
                    invalid(
                        "tier.credentials_file",
                        format!("{}: {why}", path.display()),
                    )
                })?;
                Some((path.as_path(), pairs))
            }
            _ => None,
        };
        Ok(Values { environment, file })
    }

    pub(super) fn get(&self, name: &str) -> Result<Option<String>, OpenError> {
        let value = match &self.file {
            Some((_, pairs)) => (pairs
                .iter()
                .rfind(|(key, _)| key.eq_ignore_ascii_case(name)))
            .map(|(_, value)| value.clone().ok_or_else(|| self.error(name, AMBIGUOUS)))
            .transpose()?,
            None => (self.environment)(name),
        };
        let value = value.map(|value| value.trim().to_owned());
        match value.filter(|value| !value.is_empty()) {
            Some(value) if value.chars().any(char::is_control) => {
                Err(self.error(name, "contains a control character"))
            }
            value => Ok(value),
        }
    }

    pub(super) fn require(&self, name: &str) -> Result<String, OpenError> {
        self.get(name)?.ok_or_else(|| self.missing(name))
    }

    pub(super) fn missing(&self, name: &str) -> OpenError {
        let place = self.file.as_ref().map(|(path, _)| path.display());
        let place = place.map_or("the environment".to_owned(), |path| path.to_string());
        self.error(name, &format!("is not set in {place}"))
    }

    pub(super) fn error(&self, name: &str, problem: &str) -> OpenError {
        match self.file {
            Some(_) => invalid(
                "tier.credentials_file",
                format!("{} {problem}", name.to_lowercase()),
            ),
            None => invalid("tier.credentials", format!("{name} {problem}")),
        }
    }
}

fn read_private(path: &Path) -> Result<String, OpenError> {
    let failed = |cause: &dyn std::fmt::Display| {
        invalid(
            "tier.credentials_file",
            format!("{}: {cause}", path.display()),
        )
    };
    let metadata = std::fs::metadata(path).map_err(|error| failed(&error))?;
    if metadata.permissions().mode() & 0o007 != 0 {
        return Err(failed(
            &"other users have access to it; run `chmod o=` on it",
        ));
    }
    std::fs::read_to_string(path).map_err(|error| failed(&error))
}

/// The `NAME = VALUE` lines of an AWS credentials file, a shell script or a `.env` file. Of several
/// profiles, only `[default]` counts.
fn parse(text: &str) -> Result<Vec<Assignment>, &'static str> {
    let (mut profiles, mut profile) = (BTreeMap::<_, Vec<_>>::new(), "default");
    let mut has_profiles = false;
    for line in timberline_text::without_bom(text)
        .split(['\n', '\r'])
        .map(str::trim)
    {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            profile = name.trim().trim_start_matches("profile ").trim();
            profiles.entry(profile).or_default();
            has_profiles = true;
        } else if !line.starts_with(['#', ';']) && line.contains('=') {
            // In a profile, a semicolon begins a comment, not another command.
            let limit = if has_profiles { 1 } else { usize::MAX };
            let pairs = assignments(line).into_iter().take(limit);
            profiles.entry(profile).or_default().extend(pairs);
        }
    }
    match (profiles.remove("default"), profiles.len()) {
        (Some(pairs), _) => Ok(pairs),
        (None, 0 | 1) => Ok(profiles.into_values().flatten().collect()),
        (None, _) => Err("it has several profiles, but none is named [default]"),
    }
}

/// The assignments of one line. A shell command can have several.
fn assignments(mut line: &str) -> Vec<Assignment> {
    let mut pairs = Vec::new();
    while let Some((before, after)) = line
        .split_once('=')
        .filter(|(before, _)| !before.contains('#'))
    {
        let is_shell = !before.ends_with([' ', '\t']);
        // Commands such as `export` may precede the name.
        let name = before
            .trim_end()
            .rsplit([' ', '\t', ';'])
            .next()
            .unwrap_or_default();
        let (value, rest) = split_value(after.trim_start());
        let (whole, is_plain) = (after.trim(), pairs.is_empty() && before.trim() == name);
        let is_quoted = value.len() + rest.len() < whole.len();
        // Without a command such as `export`, the value may be the whole rest of the line.
        if is_plain && !is_quoted && !is_comment_or_command(value, rest) {
            let is_clear = !whole.contains(['#', ';']);
            return vec![(name.to_owned(), is_clear.then(|| whole.to_owned()))];
        }
        pairs.push((name.to_owned(), Some(value.to_owned())));
        line = if is_shell { rest } else { "" };
    }
    pairs
}

/// Whether the rest of a line, after its first word, is clearly not part of the value.
fn is_comment_or_command(word: &str, rest: &str) -> bool {
    let is_comment = match rest.trim_start().strip_prefix(['#', ';']) {
        Some(text) if word.is_empty() => text.is_empty() || text.starts_with([' ', '\t']),
        Some(_) => rest.starts_with([' ', '\t']),
        None => rest.is_empty(),
    };
    let next = rest.trim_start_matches([' ', '\t', ';']);
    // The names of all credentials have an underscore.
    let is_variable = |name: &str| name.contains('_') && !name.contains([' ', '\t']);
    is_comment
        || next.starts_with("export ")
        || next
            .split_once('=')
            .is_some_and(|(name, _)| is_variable(name))
}

/// A value without its quotes, and what follows it. An unquoted one is a word, up to a semicolon
/// that ends a shell command.
fn split_value(text: &str) -> (&str, &str) {
    let quoted = |quote| text.strip_prefix(quote)?.split_once(quote);
    let word = text.split([' ', '\t']).next().unwrap_or_default();
    let word = if word.starts_with(['#', ';']) {
        ""
    } else {
        word
    };
    let is_command = |rest: &str| rest.is_empty() || rest == "export" || rest.contains('=');
    let end = match word.split_once(';') {
        Some((value, rest)) if is_command(rest) => value.len(),
        _ => word.len(),
    };
    (quoted('"').or_else(|| quoted('\''))).unwrap_or(text.split_at(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_people_write_them() {
        for text in [
            "key=a+b/c=",
            "export key=a+b/c=;",
            "export key=a+b/c=; # key=old",
            "key=a+b/c=; export key",
            "export key=a+b/c=;export key",
            "export key='a+b/c='  # production",
            "\u{feff}key = \"a+b/c=\"\r\n",
            "# key = old\n; key = older\nkey = a+b/c= ; rotated",
            "[work]\nkey = other\ntoken = other\n[default]\nkey = a+b/c=",
            "[default] # mine\nkey = a+b/c=\n[profile work]\ntoken = other",
            "[only]\nkey = a+b/c=",
            "[default]\nkey=a+b/c= ; was key=old",
        ] {
            assert_eq!(
                parse(text).unwrap(),
                [("key".to_owned(), Some("a+b/c=".to_owned()))],
                "{text}"
            );
        }
        assert_eq!(parse("[default]\n# key=a\n[work]\nkey=b").unwrap(), []);
        assert_eq!(parse("key=a#b;c").unwrap()[0].1.as_deref(), Some("a#b;c"));
        assert!(
            parse("[one]\nkey=a\n[two]\nkey=b")
                .unwrap_err()
                .contains("[default]")
        );
    }

    #[test]
    fn a_credentials_file_must_be_private_and_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let write = |text: &str, mode| {
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            let credentials = Credentials::File(path.clone());
            let read = Values::of(&credentials, &|_| None).and_then(|values| {
                let id = values.require("AWS_ACCESS_KEY_ID")?;
                Ok([id, values.require("AWS_SECRET_ACCESS_KEY")?])
            });
            read.map_err(|error| error.to_string())
        };
        let text = "\u{feff}AWS_ACCESS_KEY_ID=id\r\n[default]\r\naws_secret_access_key = \"top=secret\"\r\n";
        assert_eq!(write(text, 0o640).unwrap(), ["id", "top=secret"]);
        let error = write(text, 0o644).unwrap_err();
        assert!(error.contains("chmod") && !error.contains("top"), "{error}");
        let with_key = |line| {
            write(
                &format!("other=x;\naws_access_key_id=id\naws_secret_access_key{line}"),
                0o600,
            )
        };
        for (line, key) in [
            (" = ab cd", "ab cd"),
            ("=ab  cd=", "ab  cd="),
            ("=ab AWS_REGION=x", "ab"),
            ("=\"#ab;\"", "#ab;"),
        ] {
            assert_eq!(with_key(line).unwrap(), ["id", key]);
        }
        for line in [
            "=top;",
            " = top;",
            "=#top",
            " = ;top",
            "=top;b=",
            "=top b # c",
        ] {
            let error = with_key(line).unwrap_err();
            assert!(
                error.contains("quotes") && !error.contains("top"),
                "{error}"
            );
        }
        let error = write("aws_access_key_id = id", 0o600).unwrap_err();
        assert!(
            error.contains("aws_secret_access_key is not set"),
            "{error}"
        );
    }

    #[test]
    fn a_shell_line_can_have_several_assignments() {
        let expected = [("a", "1"), ("b", "2 3"), ("c", "4#;5"), ("d", "")];
        assert_eq!(
            parse("export a=1 b='2 3'; export c=4#;5 d= # none").unwrap(),
            expected.map(|(name, value)| (name.to_owned(), Some(value.to_owned())))
        );
    }
}

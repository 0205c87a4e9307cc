//! The tokens for SASL OAUTHBEARER (RFC 7628). No error or log line contains one.

use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use crate::Error;

const TOKEN_BYTES_MAX: u64 = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Where the token for each new connection comes from.
#[derive(Clone)]
#[non_exhaustive]
pub enum TokenSource {
    /// The same token each time.
    Fixed(String),
    /// A file that another program keeps current.
    File(PathBuf),
    /// A shell command that prints a token.
    Command(String),
}

/// The credentials for OAUTHBEARER.
#[derive(Clone)]
pub struct Token {
    source: TokenSource,
    /// The SASL extensions, as they are sent.
    extensions: String,
}

impl Token {
    /// # Errors
    /// Why an extension's name or value is invalid.
    pub fn new(source: TokenSource, extensions: &[(String, String)]) -> Result<Token, String> {
        let encode = |(name, value): &(String, String)| {
            if name.is_empty()
                || name == "auth"
                || !name.bytes().all(|byte| byte.is_ascii_alphabetic())
            {
                return Err(format!(
                    "{name:?} is not the name of a SASL extension, which has only letters and is not `auth`"
                ));
            }
            match !value.is_empty() && value.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
                true => Ok(format!("{name}={value}\x01")),
                false => Err(format!(
                    "the SASL extension {name} needs a value in printable ASCII"
                )),
            }
        };
        Ok(Token {
            source,
            extensions: extensions.iter().map(encode).collect::<Result<_, _>>()?,
        })
    }

    /// The error for a failed login, which a later token may correct.
    pub(super) fn failure(&self, reason: String) -> Error {
        match self.source {
            TokenSource::Fixed(_) => Error::Authentication(reason),
            _ => Error::Token(reason),
        }
    }

    /// The client's first message, with the current token.
    pub(super) async fn message(&self) -> Result<String, Error> {
        let token = tokio::time::timeout(TIMEOUT, self.source.read()).await;
        let token = token
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(|error| {
                Error::Token(match &self.source {
                    TokenSource::File(path) => {
                        format!("the token file {}: {error}", path.display())
                    }
                    _ => format!("the token command: {error}"),
                })
            })?;
        Ok(format!(
            "n,,\x01auth=Bearer {token}\x01{}\x01",
            self.extensions
        ))
    }
}

impl TokenSource {
    async fn read(&self) -> io::Result<String> {
        let text = match self {
            TokenSource::Fixed(token) => return Ok(token.clone()),
            TokenSource::File(path) => read_bounded(tokio::fs::File::open(path).await?).await?,
            TokenSource::Command(command) => output_of(command).await?,
        };
        match timberline_text::without_bom(&text).trim() {
            token
                if !token.is_empty()
                    && !token.starts_with(['{', '"'])
                    && token.bytes().all(|byte| byte.is_ascii_graphic()) =>
            {
                Ok(token.to_owned())
            }
            _ => Err(io::Error::other(
                "expected only a token, without JSON or other text",
            )),
        }
    }
}

async fn output_of(command: &str) -> io::Result<String> {
    let mut child = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = read_bounded(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).await?;
    match child.wait().await? {
        status if status.success() => Ok(output),
        status => Err(io::Error::other(status.to_string())),
    }
}

async fn read_bounded(source: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut text = String::new();
    match source
        .take(TOKEN_BYTES_MAX + 1)
        .read_to_string(&mut text)
        .await? as u64
    {
        ..=TOKEN_BYTES_MAX => Ok(text),
        _ => Err(io::Error::other(format!(
            "the token exceeds {TOKEN_BYTES_MAX} bytes"
        ))),
    }
}

//! The credentials that a client sends with every call. No `Debug` output or error contains them.

pub(crate) mod tokens;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::FutureExt;

use crate::error::{BoxError, describe};
use tokens::Tokens;

/// Credentials: a username and password, a token, or a provider of tokens.
#[derive(Clone, PartialEq, Eq)]
pub struct Login(Credentials);

#[derive(Clone, PartialEq, Eq)]
enum Credentials {
    Password { user: String, password: String },
    Token(String),
    Provider(Provider),
}

/// Equal only to its clones. A panic of the provider leaves the cache intact.
#[derive(Clone)]
struct Provider(Arc<Tokens>);

impl std::panic::RefUnwindSafe for Provider {}
impl std::panic::UnwindSafe for Provider {}

impl PartialEq for Provider {
    fn eq(&self, other: &Provider) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Provider {}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Credentials::Password { user, .. } => write!(f, "Login({user})"),
            Credentials::Token(_) | Credentials::Provider(_) => f.write_str("Login(<token>)"),
        }
    }
}

impl Login {
    /// Creates credentials from a username and password.
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Login {
        let (user, password) = (user.into(), password.into());
        Login(match user.is_empty() {
            true => Credentials::Token(password),
            false => Credentials::Password { user, password },
        })
    }

    /// Creates credentials from a token signed by an issuer that the brokers trust. The client stops
    /// working when the token expires; a service needs [`token_provider`](Self::token_provider).
    pub fn token(token: impl Into<String>) -> Login {
        // A token that was read from a file often ends with a newline.
        Login(Credentials::Token(token.into().trim().to_owned()))
    }

    /// Creates credentials from a function that returns a current token, always for the same user.
    ///
    /// The client calls it before the first connection, and again when half of the token's remaining
    /// lifetime has passed. Open streams continue with the new token. A call is logged and repeated
    /// after a second if it fails, takes more than 30 s, or returns a token that a broker refuses.
    /// Without a valid token, the client behaves as if
    /// the brokers were unreachable, with [`Error::TokenUnavailable`](crate::Error::TokenUnavailable).
    pub fn token_provider<F, E>(provider: impl Fn() -> F + Send + Sync + 'static) -> Login
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Into<BoxError>,
    {
        let text = |error: E| describe(&*error.into());
        let provider = move || provider().map(move |token| token.map_err(text)).boxed();
        let tokens = Tokens::new(Box::new(provider));
        Login(Credentials::Provider(Provider(Arc::new(tokens))))
    }

    /// Like [`token_provider`](Self::token_provider), for a file that another program keeps current,
    /// such as a projected token in Kubernetes.
    pub fn token_file(path: impl Into<PathBuf>) -> Login {
        let path = path.into();
        Login::token_provider(move || {
            let path = path.clone();
            let read = timberline_runtime::spawn_blocking(move || {
                std::fs::read_to_string(&path)
                    .map_err(|error| format!("{}: {error}", path.display()))
            });
            async { read.await.map_err(|error| error.to_string())? }
        })
    }

    /// Returns the `authorization` header value (RFC 7617), for making your own requests over TLS. With a
    /// provider, it has the latest token that a client has obtained, if any.
    pub fn authorization(&self) -> String {
        match &self.0 {
            Credentials::Password { user, password } => {
                format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
            }
            Credentials::Token(token) => format!("Bearer {token}"),
            Credentials::Provider(provider) => provider.0.latest().authorization(),
        }
    }

    /// `None` for fixed credentials.
    pub(crate) fn tokens(&self) -> Option<&Arc<Tokens>> {
        match &self.0 {
            Credentials::Provider(provider) => Some(&provider.0),
            Credentials::Password { .. } | Credentials::Token(_) => None,
        }
    }
}

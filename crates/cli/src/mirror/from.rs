//! Connection options for the source cluster: the usual options with a `from` prefix.

use std::path::{Path, PathBuf};

use clap::Args;
use timberline_client::ClientTls;
use timberline_mirror::{Access, Login, Token, TokenSource};

use crate::connect::variable;
use crate::failure::Failure;
use crate::values::{first_line, parse_pair};

/// Secrets are read from environment variables, because flags are visible in the process list.
const PASSWORD: &str = "TIMBERLINE_FROM_PASSWORD";
const TOKEN: &str = "TIMBERLINE_FROM_TOKEN";
/// The value that selects the system's trusted CAs.
const SYSTEM: &str = "system";

/// Connection options for the source Kafka cluster.
#[derive(Debug, Args)]
#[command(next_help_heading = "The Kafka cluster")]
pub(crate) struct SourceArgs {
    /// Brokers of the Kafka cluster, separated by commas.
    #[arg(
        long = "from",
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        required = true
    )]
    pub(crate) addresses: Vec<String>,
    /// User for the source cluster, with the password in TIMBERLINE_FROM_PASSWORD. Without a user,
    /// the token in TIMBERLINE_FROM_TOKEN is used if set.
    #[arg(long, value_name = "USER")]
    from_user: Option<String>,
    /// Read the password from the first line of this file instead of TIMBERLINE_FROM_PASSWORD.
    #[arg(long, value_name = "FILE", requires = "from_user")]
    from_password_file: Option<PathBuf>,
    /// Allow sending the password unencrypted if the source supports neither SCRAM nor TLS. Anyone
    /// on the network path can read it.
    #[arg(long, requires = "from_user")]
    from_password_in_clear: bool,
    /// Log in with the token in this file, which is read again for each connection.
    #[arg(long, value_name = "FILE", conflicts_with = "from_user")]
    from_token_file: Option<PathBuf>,
    /// Log in with the token that this shell command prints. It runs again for each connection.
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["from_user", "from_token_file"])]
    from_token_command: Option<String>,
    /// A SASL extension to send with the token, such as logicalCluster=lkc-123; repeatable.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_pair, conflicts_with = "from_user")]
    from_sasl_extension: Vec<(String, String)>,
    /// Connect to the source with TLS and trust the CAs in this file; `system` selects the system
    /// CAs.
    #[arg(long, value_name = "FILE")]
    from_tls_ca: Option<PathBuf>,
    /// Connect to the source with TLS. Trusts the system CAs unless --from-tls-ca is set.
    #[arg(long)]
    from_tls: bool,
    /// Client certificate for the source cluster.
    #[arg(long, value_name = "FILE", requires = "from_tls_key")]
    from_tls_certificate: Option<PathBuf>,
    /// Private key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "from_tls_certificate")]
    from_tls_key: Option<PathBuf>,
}

impl SourceArgs {
    /// # Errors
    /// Fails if an address, password or certificate is unusable.
    pub(crate) fn access(&self) -> Result<Access, Failure> {
        if let Some(address) = self.addresses.iter().find(|one| !one.contains(':')) {
            let cause = format!("--from takes HOST:PORT, not {address}");
            return Err(Failure::usage(cause).next("The port for Kafka clients is usually 9092."));
        }
        Ok(Access {
            tls: self.tls()?,
            login: self.login()?,
        })
    }

    fn tls(&self) -> Result<Option<ClientTls>, Failure> {
        let key = self.from_tls_key.as_deref();
        let certificate = self.from_tls_certificate.as_deref().zip(key);
        let ca = self.from_tls_ca.as_deref();
        if !self.from_tls && ca.is_none() {
            return match certificate {
                None => Ok(None),
                Some(_) => {
                    let message = "a client certificate requires TLS";
                    Err(Failure::usage(message)
                        .next("Specify the source brokers' CA with --from-tls-ca."))
                }
            };
        }
        let ca = ca.filter(|ca| *ca != Path::new(SYSTEM));
        let tls = ClientTls::new(ca, certificate);
        tls.map(Some)
            .map_err(|error| Failure::usage(error.to_string()))
    }

    fn token(&self) -> Result<Option<Token>, Failure> {
        let source = (self.from_token_file.clone().map(TokenSource::File))
            .or(self.from_token_command.clone().map(TokenSource::Command))
            .or_else(|| variable(TOKEN).map(TokenSource::Fixed));
        match source {
            Some(source) => Token::new(source, &self.from_sasl_extension)
                .map(Some)
                .map_err(Failure::usage),
            None if self.from_sasl_extension.is_empty() => Ok(None),
            None => Err(Failure::usage("SASL extensions require a token").next(
                "Specify --from-token-file or --from-token-command, or set TIMBERLINE_FROM_TOKEN.",
            )),
        }
    }

    fn login(&self) -> Result<Option<Login>, Failure> {
        let Some(user) = &self.from_user else {
            return Ok(self.token()?.map(Login::Token));
        };
        let password = match &self.from_password_file {
            Some(file) => {
                let read = std::fs::read_to_string(file);
                let text =
                    read.map_err(|error| Failure::usage(format!("{}: {error}", file.display())))?;
                Some(first_line(&text).to_owned())
            }
            None => variable(PASSWORD),
        };
        let password = password.ok_or_else(|| {
            Failure::usage(format!("there is no password for user {user}"))
                .next("Set TIMBERLINE_FROM_PASSWORD, or specify --from-password-file.")
        })?;
        Ok(Some(Login::Password {
            user: user.clone(),
            password,
            allows_plaintext: self.from_password_in_clear,
        }))
    }
}

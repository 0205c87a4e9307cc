//! How client commands reach a cluster.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, CommandFactory, FromArgMatches, Parser};
use timberline_broker::config::nearest;
use timberline_client::{
    Admin, ApiError, Client, ClientOptions, ClientTls, Error, Login, Reason, TopicInfo,
};

use crate::cli::without_empty_variables;
use crate::failure::Failure;
use crate::output::Format;
use crate::values::{first_line, parse_duration};
use crate::waiting::PATIENCE;

/// Who is asked when no broker is named.
const UNNAMED: &str = "127.0.0.1:7071";
/// There, one may be starting; more likely there is none.
const UNNAMED_PATIENCE: Duration = Duration::from_secs(2);

/// Flags of every client command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct ClientArgs {
    /// Brokers to ask first, HOST:PORT, separated by commas.
    #[arg(
        long,
        env = "TIMBERLINE_BOOTSTRAP",
        default_value = UNNAMED,
        value_name = "HOST:PORT,…"
    )]
    pub(crate) bootstrap: String,

    /// How long a call may take, its retries included; so long a broker that was named is waited for, too.
    #[arg(long = "request-timeout", default_value = "30s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) request_timeout: Duration,

    #[command(flatten)]
    tls: TlsArgs,

    #[command(flatten)]
    login: LoginArgs,
}

/// As whom to log in.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoginArgs {
    /// Log in as this user, with the password in the variable TIMBERLINE_PASSWORD.
    #[arg(long, env = "TIMBERLINE_USER", value_name = "USER")]
    user: Option<String>,

    /// Take the password from the first line of this file instead.
    #[arg(
        long,
        env = "TIMBERLINE_PASSWORD_FILE",
        value_name = "FILE",
        requires = "user"
    )]
    password_file: Option<PathBuf>,
}

/// Not a flag: those are in the list of processes.
const PASSWORD: &str = "TIMBERLINE_PASSWORD";
/// Without a user, a token may say who it is.
const TOKEN: &str = "TIMBERLINE_TOKEN";

/// A variable that has a value.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl LoginArgs {
    /// # Errors
    /// There is no password for the user.
    fn load(&self) -> Result<Option<Login>, Failure> {
        let Some(user) = &self.user else {
            return Ok(variable(TOKEN).map(Login::token));
        };
        let password = match &self.password_file {
            Some(file) => {
                let read = std::fs::read_to_string(file);
                let text =
                    read.map_err(|error| Failure::usage(format!("{}: {error}", file.display())))?;
                match first_line(&text) {
                    "" => {
                        let why = format!("there is no password in {}", file.display());
                        return Err(Failure::usage(why).next("Put the password on the first line."));
                    }
                    password => password.to_owned(),
                }
            }
            None => variable(PASSWORD).ok_or_else(|| {
                Failure::usage(format!("there is no password for user {user}"))
                    .next("Set TIMBERLINE_PASSWORD, or specify --password-file.")
            })?,
        };
        Ok(Some(Login::new(user, password)))
    }
}

/// Whom to trust, and as whom to come.
#[derive(Clone, Debug, Args)]
pub(crate) struct TlsArgs {
    /// Connect by TLS and trust the CAs of this file.
    #[arg(long, env = "TIMBERLINE_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,

    /// Connect by TLS; without --tls-ca the CAs of this system are trusted.
    #[arg(long, env = "TIMBERLINE_TLS", value_parser = clap::builder::FalseyValueParser::new())]
    tls: bool,

    /// Certificate to show to brokers that ask for one.
    #[arg(
        long,
        env = "TIMBERLINE_TLS_CERTIFICATE",
        value_name = "FILE",
        requires = "tls_key"
    )]
    tls_certificate: Option<PathBuf>,

    /// The certificate's key.
    #[arg(
        long,
        env = "TIMBERLINE_TLS_KEY",
        value_name = "FILE",
        requires = "tls_certificate"
    )]
    tls_key: Option<PathBuf>,
}

impl TlsArgs {
    /// `None`: connections are plain.
    ///
    /// # Errors
    /// Certificates that can't be used.
    pub(crate) fn load(&self) -> Result<Option<ClientTls>, Failure> {
        let certificate = self.tls_certificate.as_deref().zip(self.tls_key.as_deref());
        match self.tls || self.tls_ca.is_some() {
            true => {
                let tls = ClientTls::new(self.tls_ca.as_deref(), certificate);
                tls.map(Some)
                    .map_err(|error| Failure::usage(error.to_string()))
            }
            false if certificate.is_some() => {
                let why = "a client certificate requires TLS";
                Err(Failure::usage(why).next("Specify the brokers' CA with --tls-ca."))
            }
            false => Ok(None),
        }
    }

    /// For commands without these flags.
    pub(crate) fn of_environment() -> Option<ClientTls> {
        #[derive(Parser)]
        struct Alone {
            #[command(flatten)]
            tls: TlsArgs,
        }
        let command = without_empty_variables(Alone::command());
        let read = command.try_get_matches_from(["timberline"]).ok()?;
        let alone = Alone::from_arg_matches(&read).ok()?;
        alone.tls.load().ok()?
    }
}

/// What commands take that read records.
#[derive(Clone, Debug, Args)]
pub(crate) struct RackArgs {
    /// The rack this runs in: each partition is read from a replica there that is in sync, where there is one; otherwise from the
    /// leader, as without this.
    #[arg(long, value_name = "RACK")]
    rack: Option<String>,
}

/// What every command takes that looks after the cluster, its topics, partitions, brokers and groups.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    /// How the result is printed.
    #[arg(short, long, value_enum, default_value_t)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

impl AdminArgs {
    pub(crate) async fn admin(&self) -> Result<Admin, Failure> {
        Ok(self.client.connect().await?.admin())
    }
}

impl ClientArgs {
    /// Reaches a broker. While those that were named don't answer, they are asked on for as long as a call may take: they may be
    /// starting again.
    pub(crate) async fn connect(&self) -> Result<Client, Failure> {
        self.connect_with(self.options()?).await
    }

    /// As [`connect`](Self::connect), to read from what is near.
    pub(crate) async fn connect_in(&self, rack: &RackArgs) -> Result<Client, Failure> {
        let options = self.options()?.rack(rack.rack.clone());
        self.connect_with(options).await
    }

    /// # Errors
    /// Certificates that can't be used.
    pub(crate) fn options(&self) -> Result<ClientOptions, Failure> {
        Ok(ClientOptions::default()
            .bootstrap([&self.bootstrap])
            .client_id("timberline-cli".to_owned())
            .request_timeout(self.request_timeout)
            .tls(self.tls.load()?)
            .login(self.login.load()?))
    }

    async fn connect_with(&self, options: ClientOptions) -> Result<Client, Failure> {
        let patience = match self.bootstrap == UNNAMED {
            true => UNNAMED_PATIENCE.min(self.request_timeout),
            false => self.request_timeout,
        };
        // Brokers that wait for others may do so for ever, and say for whom.
        let options = options.awaits_cluster(false);
        let connecting = Client::connect(options.connect_patience(patience));
        tokio::pin!(connecting);
        tokio::select! {
            connected = &mut connecting => return Ok(connected?),
            () = tokio::time::sleep(PATIENCE) => {}
        }
        let _ = writeln!(
            io::stderr(),
            "waiting: no broker responds at {}",
            self.bootstrap
        );
        Ok(connecting.await?)
    }
}

/// A topic and its partitions. One that is not there may be misspelt.
pub(crate) async fn topic_of(client: &Client, name: &str) -> Result<TopicInfo, Failure> {
    let error = match client.metadata(name).await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => error,
        answer => return Ok(answer?),
    };
    let topics = client.admin().list_topics(false).await.unwrap_or_default();
    match nearest(name, topics.iter().map(|topic| topic.name.as_str())) {
        None => Err(error.into()),
        Some(near) => {
            let why = format!("topic {name} does not exist; did you mean `{near}`?");
            Err(Error::from(ApiError::new(Reason::UnknownTopic, why)).into())
        }
    }
}

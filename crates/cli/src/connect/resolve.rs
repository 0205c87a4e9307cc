//! Combines a command's flags with either a profile or the environment, never both, so that one
//! cluster's credentials do not reach another by accident. Only a password that the profile lacks
//! comes from the environment.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::profiles::{self, Profile};
use super::{ClientArgs, ClientFlags, TOKEN, variable, without_empty_variables};
use crate::failure::Failure;

const PROFILE: &str = "TIMBERLINE_PROFILE";
const BOOTSTRAP: &str = "TIMBERLINE_BOOTSTRAP";
/// With any of these, the current profile does not apply.
const VARIABLES: [&str; 7] = [
    PROFILE,
    BOOTSTRAP,
    "TIMBERLINE_TLS",
    "TIMBERLINE_TLS_CA",
    "TIMBERLINE_TLS_CERTIFICATE",
    "TIMBERLINE_USER",
    TOKEN,
];

/// A variable because of which the current profile is not used.
pub(crate) fn overriding_variable() -> Option<&'static str> {
    VARIABLES.into_iter().find(|name| variable(name).is_some())
}

fn resolve(flags: ClientFlags, matches: &ArgMatches) -> Result<ClientArgs, Failure> {
    let is_flag = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    let name = match flags.profile {
        name if is_flag("profile") => name,
        _ if is_flag("bootstrap") => None,
        Some(_) if matches.value_source("bootstrap") == Some(ValueSource::EnvVariable) => {
            return Err(Failure::usage(
                "both TIMBERLINE_PROFILE and TIMBERLINE_BOOTSTRAP are set; unset one, or use a flag",
            ));
        }
        None if overriding_variable().is_none() => profiles::current()?,
        name => name,
    };
    if let (None, Some(ValueSource::DefaultValue), Some(variable)) = (
        &name,
        matches.value_source("bootstrap"),
        overriding_variable(),
    ) && let Some(current) = profiles::current()?
    {
        return Err(Failure::usage(format!(
            "{variable} is set, so profile {current} does not apply; unset it, or use --profile or --bootstrap"
        )));
    }
    // A profile replaces the variables.
    if name.is_none() || is_flag("tls_certificate") || is_flag("tls_key") {
        flags.tls.check_pair()?;
    }
    let mut args = ClientArgs {
        profile: name.clone(),
        has_overrides: ["bootstrap", "user", "tls_certificate"]
            .into_iter()
            .any(is_flag),
        bootstrap: flags.bootstrap,
        request_timeout: flags.request_timeout,
        tls: flags.tls,
        login: flags.login,
    };
    let Some(name) = name else {
        return Ok(args);
    };
    let (profile, tls, login) = (Profile::load(&name)?, &mut args.tls, &mut args.login);
    if !is_flag("bootstrap") {
        args.bootstrap = profile.bootstrap;
    }
    tls.tls = is_flag("tls") || profile.tls;
    if !is_flag("tls_ca") {
        tls.tls_ca = profile.tls_ca;
    }
    if !is_flag("tls_certificate") {
        (tls.tls_certificate, tls.tls_key) = (profile.tls_certificate, profile.tls_key);
    }
    login.is_from_profile = true;
    // A flag that names another identity replaces the profile's.
    if !is_flag("user") || login.user == profile.user && !is_flag("tls_certificate") {
        login.user = None;
        if !is_flag("tls_certificate") {
            login.secret = if profile.user.is_some() {
                profile.password
            } else {
                profile.token
            };
            login.user = profile.user;
        }
        if !is_flag("password_file") {
            let from_environment = login
                .password_file
                .take()
                .filter(|_| login.secret.is_none());
            login.password_file = profile
                .password_file
                .or(from_environment)
                .filter(|_| login.user.is_some());
        }
    }
    Ok(args)
}

impl ClientArgs {
    /// The variables to set or remove, so that a child's commands do not use another profile.
    pub(crate) fn inherited(&self) -> Result<Vec<(&'static str, Option<String>)>, Failure> {
        let has_other =
            variable(PROFILE).is_some() || profiles::current().is_ok_and(|name| name.is_some());
        Ok(match &self.profile {
            Some(name) if self.has_overrides => {
                let message = format!(
                    "the command would inherit profile {name} without the flags that override it"
                );
                return Err(Failure::usage(message).next("Create a profile with those settings."));
            }
            Some(name) => vec![(PROFILE, Some(name.clone())), (BOOTSTRAP, None)],
            None if has_other => vec![(PROFILE, None), (BOOTSTRAP, Some(self.bootstrap.clone()))],
            // A profile may become the current one later.
            None => vec![(
                BOOTSTRAP,
                variable(BOOTSTRAP).or(Some(self.bootstrap.clone())),
            )],
        })
    }

    /// The connection of a command without flags.
    pub(crate) fn without_flags() -> Option<ClientArgs> {
        let command = without_empty_variables(ClientArgs::augment_args(Command::new("timberline")));
        ClientArgs::from_arg_matches(&command.try_get_matches_from(["timberline"]).ok()?).ok()
    }
}

impl FromArgMatches for ClientArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ClientArgs, clap::Error> {
        resolve(ClientFlags::from_arg_matches(matches)?, matches).map_err(|failure| {
            clap::Error::raw(clap::error::ErrorKind::InvalidValue, failure.cause())
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        ClientArgs::from_arg_matches(matches).map(|args| *self = args)
    }
}

impl Args for ClientArgs {
    fn augment_args(command: Command) -> Command {
        ClientFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        ClientFlags::augment_args_for_update(command)
    }
}

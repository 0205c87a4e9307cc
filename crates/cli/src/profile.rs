//! `timberline profile`.

use std::io::{self, Write};
use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use crate::connect::overriding_variable;
use crate::connect::profiles::{self, Profile, Secret};
use crate::failure::Failure;
use crate::output::{Format, columns, print, print_text};
use crate::values::first_line;

/// Save the addresses and credentials of clusters, and switch between them.
///
/// Commands use the current profile unless --profile, --bootstrap or a variable selects another
/// connection. Profiles are private files in ~/.config/timberline/profiles.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline profile use staging\n  timberline topic list --profile production"
)]
pub(crate) struct ProfileArgs {
    #[command(subcommand)]
    command: ProfileCommand,
}

#[derive(Debug, Subcommand)]
enum ProfileCommand {
    Create(CreateArgs),
    /// Select the current profile.
    #[command(
        after_help = "Examples:\n  timberline profile use staging\n  timberline profile use --none"
    )]
    Use {
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no profile.
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List the profiles, without their secrets.
    #[command(after_help = "Examples:\n  timberline profile list")]
    List {
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Format,
    },
    /// Delete a profile and its secret.
    #[command(after_help = "Examples:\n  timberline profile delete staging")]
    Delete {
        name: String,
    },
}

/// Create a profile and make it the current one.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline profile create staging --bootstrap broker.example:7071 --tls-ca ca.pem --user alice --password-stdin"
)]
#[command(group = ArgGroup::new("encrypted").multiple(true).args(["tls", "tls_ca"]))]
struct CreateArgs {
    name: String,
    /// Comma-separated bootstrap brokers.
    #[arg(short, long, value_name = "HOST:PORT,…", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    bootstrap: String,
    /// Connect with TLS. Trusts the system CAs unless --tls-ca is set.
    #[arg(long)]
    tls: bool,
    /// Connect with TLS and trust the CAs in this file.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Client certificate for mutual TLS.
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "encrypted"])]
    tls_certificate: Option<PathBuf>,
    /// Private key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    tls_key: Option<PathBuf>,
    /// Authenticate as this user. Without a password here, commands read TIMBERLINE_PASSWORD.
    #[arg(long, requires = "encrypted")]
    user: Option<String>,
    /// Store the password from the first line of standard input.
    #[arg(long, requires = "user")]
    password_stdin: bool,
    /// Read the password from this file for each command.
    #[arg(
        long,
        value_name = "FILE",
        requires = "user",
        conflicts_with = "password_stdin"
    )]
    password_file: Option<PathBuf>,
    /// Store the token from the first line of standard input.
    #[arg(long, requires = "encrypted", conflicts_with_all = ["user", "password_stdin", "password_file"])]
    token_stdin: bool,
    /// Replace an existing profile.
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(args: ProfileArgs) -> Result<(), Failure> {
    match args.command {
        ProfileCommand::Create(args) => create(args)?,
        ProfileCommand::Use { name, .. } => select(name.as_deref())?,
        ProfileCommand::List { output } => list(output)?,
        ProfileCommand::Delete { name } => {
            profiles::delete(&name)?;
            let note = if profiles::current()?.is_none() {
                "; there is no current profile"
            } else {
                ""
            };
            print_text(&format!("deleted profile {name}{note}\n"))?;
        }
    }
    if let (Some(name), Some(variable)) = (profiles::current()?, overriding_variable()) {
        let _ = writeln!(
            io::stderr(),
            "warning: {variable} is set, so the current profile, {name}, does not apply"
        );
    }
    Ok(())
}

fn read_secret() -> Result<Secret, Failure> {
    let mut line = String::new();
    io::stdin()
        .read_line(&mut line)
        .map_err(|error| Failure::usage(format!("reading standard input: {error}")))?;
    match first_line(&line) {
        "" => Err(Failure::usage("the first line of standard input is empty")),
        secret => Ok(Secret(secret.to_owned())),
    }
}

fn create(args: CreateArgs) -> Result<(), Failure> {
    if profiles::path_of(&args.name)?.exists() && !args.force {
        return Err(Failure::failed(format!("profile {} exists", args.name))
            .next("Replace it with --force."));
    }
    let profile = Profile {
        bootstrap: args.bootstrap,
        tls: args.tls || args.tls_ca.is_some(),
        tls_ca: args.tls_ca,
        tls_certificate: args.tls_certificate,
        tls_key: args.tls_key,
        user: args.user,
        password: args.password_stdin.then(read_secret).transpose()?,
        password_file: args.password_file,
        token: args.token_stdin.then(read_secret).transpose()?,
    };
    profile.save(&args.name)?;
    select(Some(&args.name))
}

fn select(name: Option<&str>) -> Result<(), Failure> {
    let text = match name {
        Some(name) => format!(
            "the current profile is {name}, for {}\n",
            Profile::load(name)?.bootstrap
        ),
        None => "there is no current profile\n".to_owned(),
    };
    profiles::set_current(name)?;
    print_text(&text)
}

fn list(output: Format) -> Result<(), Failure> {
    let current = profiles::current()?;
    let (mut values, mut rows, mut result) = (Vec::new(), Vec::new(), Ok(()));
    for name in profiles::names()? {
        let profile = match Profile::load(&name) {
            Ok(profile) => profile,
            Err(failure) => {
                result = Err(failure);
                continue;
            }
        };
        let login = match (&profile.user, &profile.token, &profile.tls_certificate) {
            (Some(_), ..) => "password",
            (_, Some(_), _) => "token",
            (.., Some(_)) => "certificate",
            _ => "none",
        };
        let is_current = current.as_ref() == Some(&name);
        values.push(json!({
            "name": name,
            "current": is_current,
            "bootstrap": profile.bootstrap,
            "login": login,
            "user": profile.user,
        }));
        rows.push(vec![
            name + if is_current { " *" } else { "" },
            profile.bootstrap,
            login.to_owned(),
            profile.user.unwrap_or_else(|| "-".to_owned()),
        ]);
    }
    print(output, &values.into(), || {
        columns(&["PROFILE", "BOOTSTRAP", "LOGIN", "USER"], &[], rows)
    })?;
    result
}

//! `timberline user`: manages password users.

use std::io::{self, BufRead};

use clap::{Args, Subcommand};
use rand::RngExt;
use rand::distr::Alphanumeric;
use serde_json::json;

use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, print};
use crate::values::first_line;

/// Length of a generated password (about 140 bits of entropy).
const PASSWORD_CHARS: usize = 24;

/// Manage users that authenticate with a password.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline user create alice                    generates and prints a password\n  pass show alice | timberline user create alice --password-stdin\n  timberline user list\n\nManage permissions with `timberline acl`."
)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Create a user or change a user's password.
    Create(CreateArgs),
    /// List the users.
    List(ListArgs),
    /// Delete a user. The user's ACLs are kept.
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
struct CreateArgs {
    /// The user.
    #[arg(value_name = "USER")]
    name: String,
    /// Take the password from the first line of standard input.
    #[arg(long)]
    password_stdin: bool,
    /// Store it although access control is off, in order to turn that on later.
    #[arg(long)]
    prepare: bool,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct DeleteArgs {
    /// The user.
    #[arg(value_name = "USER")]
    name: String,
    #[command(flatten)]
    common: AdminArgs,
}

pub(crate) async fn run(args: UserArgs) -> Result<(), Failure> {
    match args.command {
        UserCommand::Create(args) => create(args).await,
        UserCommand::List(args) => list(&args.common).await,
        UserCommand::Delete(args) => {
            let admin = args.common.admin().await?;
            admin.delete_user(&args.name).await?;
            let value = json!({ "user": args.name, "deleted": true });
            print(args.common.output, &value, || {
                format!("deleted user {}\n", args.name)
            })
        }
    }
}

async fn create(args: CreateArgs) -> Result<(), Failure> {
    let mut input = String::new();
    if args.password_stdin {
        io::stdin().lock().read_line(&mut input).map_err(|error| {
            Failure::usage(format!(
                "cannot read the password from standard input: {error}"
            ))
            .next("Provide it as one line of UTF-8.")
        })?;
        input = first_line(&input).to_owned();
        if input.is_empty() {
            return Err(Failure::usage("there is no password on standard input"));
        }
    }
    let generated = match input.is_empty() {
        false => None,
        true => {
            let characters = rand::rng().sample_iter(Alphanumeric).map(char::from);
            Some(characters.take(PASSWORD_CHARS).collect::<String>())
        }
    };
    let admin = args.common.admin().await?.preparing_access(args.prepare);
    let password = generated.as_ref().unwrap_or(&input);
    admin.set_password(&args.name, password).await?;
    let value = json!({ "user": args.name, "password": generated });
    print(args.common.output, &value, || {
        let mut pairs = vec![("user", args.name.clone())];
        pairs.extend(generated.clone().map(|generated| ("password", generated)));
        key_values(&pairs)
    })
}

async fn list(common: &AdminArgs) -> Result<(), Failure> {
    let users = common.admin().await?.list_users().await?;
    print(common.output, &json!(users), || {
        let rows = users.iter().map(|user| vec![user.clone()]);
        columns(&["USER"], &[], rows.collect())
    })
}

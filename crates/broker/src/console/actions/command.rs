//! Builds the shell command that is equivalent to an action.

pub(super) struct Command {
    subcommand: &'static str,
    name: String,
    flags: String,
}

fn quote(text: &str) -> String {
    let is_plain = |at: char| at.is_ascii_alphanumeric() || "-_.,=@:/".contains(at);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    match shlex::try_quote(text) {
        Ok(quoted) if !text.contains(char::is_control) => quoted.into_owned(),
        // A terminal would interpret pasted control characters even inside quotes.
        _ => format!("$'{}'", text.as_bytes().escape_ascii()).replace('!', r"\x21"),
    }
}

impl Command {
    pub(super) fn new(subcommand: &'static str, name: &str) -> Command {
        Command {
            subcommand,
            name: name.to_owned(),
            flags: String::new(),
        }
    }

    /// Adds the option once for each value.
    pub(super) fn option(
        mut self,
        flag: &str,
        values: impl IntoIterator<Item = impl ToString>,
    ) -> Command {
        for value in values {
            let value = value.to_string();
            let separator = if value.starts_with('-') { '=' } else { ' ' };
            self.flags += &format!(" --{flag}{separator}{}", quote(&value));
        }
        self
    }

    pub(super) fn flag(mut self, flag: &str, is_set: bool) -> Command {
        if is_set {
            self.flags += &format!(" --{flag}");
        }
        self
    }

    pub(super) fn line(self) -> String {
        let Command {
            subcommand,
            name,
            flags,
        } = self;
        match name.starts_with('-') {
            true => format!("timberline {subcommand}{flags} -- {}", quote(&name)),
            false => format!("timberline {subcommand} {}{flags}", quote(&name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_single_arguments() {
        let line = |name| Command::new("group seek", name).option("by", [-1]).line();
        assert_eq!(line("a; $(b)"), "timberline group seek 'a; $(b)' --by=-1");
        assert_eq!(line("--yes"), "timberline group seek --by=-1 -- --yes");
        assert_eq!(
            line("\x03'\n"),
            r"timberline group seek $'\x03\'\n' --by=-1"
        );
    }
}

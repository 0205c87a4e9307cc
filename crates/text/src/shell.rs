//! Commands that messages suggest, in which a user's name stays one word.

/// Quotes a name for a POSIX shell. Unprintable characters are escaped, because output replaces them.
pub fn quote(name: &str) -> String {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "._-:/@".contains(char);
    let is_unprintable = |char: char| !char.is_ascii_graphic() && char.escape_debug().len() > 1;
    if !name.is_empty() && name.chars().all(is_plain) {
        name.to_owned()
    } else if name.contains(is_unprintable) {
        format!("$'{}'", name.as_bytes().escape_ascii())
    } else {
        format!("'{}'", name.replace('\'', r"'\''"))
    }
}

/// Builds a command whose only positional argument is a name, which must not be taken for a flag.
pub fn command(subcommand: &str, name: &str, flags: &str) -> String {
    match name.starts_with('-') {
        true => format!("timberline {subcommand}{flags} -- {}", quote(name)),
        false => format!("timberline {subcommand} {}{flags}", quote(name)),
    }
}

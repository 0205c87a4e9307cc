//! Passes the kind of profile, `debug` or `release`, to the compiler as `PROFILE`.
#![allow(clippy::print_stdout, reason = "Cargo reads the standard output")]

fn main() -> Result<(), std::env::VarError> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-env=PROFILE={}", std::env::var("PROFILE")?);
    Ok(())
}

//! Embeds the commit hash in the version string. It comes from `QUORATE_COMMIT`, or else from the Git checkout.

use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=QUORATE_COMMIT");
    let given = std::env::var("QUORATE_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(|| {
        let head = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
        println!("cargo:rerun-if-changed={head}");
        git(&["rev-parse", "--short=10", "HEAD"])
    });
    let version = env!("CARGO_PKG_VERSION");
    let long = commit.map_or_else(|| version.to_owned(), |commit| format!("{version} ({commit})"));
    println!("cargo:rustc-env=QUORATE_VERSION={long}");
}

fn git(args: &[&str]) -> Option<String> {
    let out = Command::new("git").args(args).output().ok().filter(|out| out.status.success())?;
    String::from_utf8(out.stdout).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}

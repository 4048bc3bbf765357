//! `quorate region`: sends `QUORATE REGION` where no Redis client is installed, as in the image.

use std::io::{self, Write};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use quorate_client::login::LoginOptions;
use quorate_env::Instant;
use quorate_resp::Value;

/// A first copy may take this long.
const REPLY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long a command is repeated that was not applied, and the pause before each attempt.
const RETRY_TIME: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Send a QUORATE REGION command, and print its reply.
///
/// The command is repeated for ten minutes while the reply is TRYAGAIN, LOADING or CLUSTERDOWN. Exits with 1
/// on any other error.
#[derive(Debug, Args)]
pub(crate) struct Region {
    /// The words after QUORATE REGION, such as STATUS or JOIN HOST:PORT
    #[arg(required = true)]
    words: Vec<String>,

    /// Address of any node of the cluster
    #[arg(long, value_name = "HOST:PORT|URL", default_value = "127.0.0.1:6379")]
    addr: String,

    #[command(flatten)]
    login: LoginOptions,
}

pub(crate) fn run(command: &Region) -> anyhow::Result<ExitCode> {
    let (addr, login) = command.login.resolve("--addr", &command.addr)?;
    let mut client =
        login.open(&addr, REPLY_TIMEOUT).with_context(|| format!("cannot connect to the node {addr}"))?;
    let (line, begun) = (
        Vec::from_iter(["QUORATE", "REGION"].into_iter().chain(command.words.iter().map(String::as_str))),
        Instant::now(),
    );
    let reply = loop {
        let reply = client.call(&line)?;
        let Some(error) = reply.as_error() else { break reply };
        if begun.elapsed() > RETRY_TIME
            || !["TRYAGAIN", "LOADING", "CLUSTERDOWN"].iter().any(|code| error.starts_with(code))
        {
            bail!("{error}");
        }
        writeln!(io::stderr(), "{error}")?;
        #[allow(clippy::disallowed_methods, reason = "a subcommand that uses real time")]
        thread::sleep(RETRY_PAUSE);
    };
    for row in reply.as_array().unwrap_or(std::slice::from_ref(&reply)) {
        writeln!(io::stdout(), "{}", show(row))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn show(value: &Value) -> String {
    match (value.as_array(), value.as_int(), value) {
        (Some(values), ..) => Vec::from_iter(values.iter().map(show)).join(" "),
        (_, Some(number), _) => number.to_string(),
        (.., Value::Simple(text)) => text.clone(),
        (.., Value::Bulk(bytes)) if bytes.is_empty() => "\"\"".to_owned(),
        (.., Value::Bulk(bytes)) => bytes.escape_ascii().to_string(),
        _ => "-".to_owned(),
    }
}

//! `--tls`: mutual TLS for the clients and for the cluster bus, with a CA that the run creates.
//!
//! The tool polls and administers the nodes through their unencrypted ports.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use quorate_client::login::{Login, LoginOptions};
use quorate_local::ClusterSpec;

use crate::target::Route;

/// The directory of the certificates, inside the run directory.
const CERTIFICATES: &str = "tls";
/// The name in the certificate of the clients.
const USER: &str = "torture";

/// Issues the certificates, and gives the nodes of `plan` the TLS ports from `first_port` on. Returns the
/// route to these ports.
pub(crate) fn configure(plan: &mut ClusterSpec, first_port: u16) -> anyhow::Result<Route> {
    let dir = plan.dir.join(CERTIFICATES);
    issue("init", &dir, plan.places.iter().map(|place| place.host.as_str()).collect())?;
    issue("user", &dir, [USER].into())?;

    let ca = dir.join("ca.crt");
    plan.sets.extend(["tls-cluster=yes".to_owned(), format!("tls-ca-cert-file={}", ca.display())]);
    let mut nodes = Vec::new();
    for (index, place) in (0..).zip(&mut plan.places) {
        // All nodes share `plan.sets`, so each gets its own parameters through the environment.
        let port = first_port + index;
        let pair = dir.join(&place.host);
        place.wrapper.extend([
            "env".to_owned(),
            format!("QUORATE_TLS_PORT={port}"),
            format!("QUORATE_TLS_CERT_FILE={}.crt", pair.display()),
            format!("QUORATE_TLS_KEY_FILE={}.key", pair.display()),
        ]);
        nodes.push((u64::from(index) + 1, format!("{}:{port}", place.host)));
    }

    let mut options = LoginOptions::default().tls;
    options.tls = true;
    options.cacert = Some(ca);
    options.cert = Some(dir.join(format!("{USER}.crt")));
    options.key = Some(dir.join(format!("{USER}.key")));
    Ok(Route::Nodes(nodes, Login { tls: options.config()?, ..Login::default() }))
}

/// Runs `quorate tls`, in a child process because it prints instructions.
fn issue(subcommand: &str, dir: &Path, names: BTreeSet<&str>) -> anyhow::Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    let done =
        command.args(["tls", subcommand, "--dir"]).arg(dir).args(names).output().context("quorate tls")?;
    ensure!(done.status.success(), "quorate tls: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(())
}

//! How a subcommand logs in to a node. All subcommands share these options.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use quorate_tls::client::TlsOptions;
use tokio_rustls::rustls::ClientConfig;

use crate::Client;
use crate::address::{Address, Credentials, TlsFiles};

/// The login options that all subcommands share.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Login")]
pub struct LoginOptions {
    /// ACL user, unless the URL names one [default: default]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,

    /// Password, unless the URL has one
    #[arg(long, value_name = "PASSWORD", env = "QUORATE_PASSWORD", hide_env_values = true)]
    pub password: Option<String>,

    /// The TLS options.
    #[command(flatten)]
    pub tls: TlsOptions,
}

impl LoginOptions {
    /// Returns the `HOST:PORT` of the node that `text` names, and the login for its cluster. `option` names
    /// the flag in errors.
    pub fn resolve(&self, option: &str, text: &str) -> anyhow::Result<(String, Login)> {
        let address = Address::parse_node(text).with_context(|| option.to_owned())?;
        Ok((address.hosts[0].clone(), self.login(&address)?))
    }

    /// Like [`Self::resolve`], for a subcommand that works on all databases. Rejects a URL that selects one.
    pub fn resolve_all_databases(&self, option: &str, text: &str) -> anyhow::Result<(String, Login)> {
        let database = Address::parse_node(text).with_context(|| option.to_owned())?.database.unwrap_or(0);
        ensure!(
            database == 0,
            "{option}: the URL names database {database}, but this command works on all databases: remove \
             /{database}"
        );
        self.resolve(option, text)
    }

    /// Combines the options with the credentials and TLS files of `address`, which take precedence.
    pub fn login(&self, address: &Address) -> anyhow::Result<Login> {
        let Credentials { user, password } = address.credentials.clone();
        let credentials = Credentials {
            user: user.or_else(|| self.user.clone()).filter(|user| !user.is_empty()),
            password: password.or_else(|| self.password.clone()),
        };
        let mut tls = self.tls.clone();
        if let Some(TlsFiles { cacert, cert, key }) = address.tls.clone() {
            tls = TlsOptions {
                tls: true,
                cacert: cacert.or(tls.cacert),
                cert: cert.or(tls.cert),
                key: key.or(tls.key),
            };
        }
        ensure!(
            tls.tls || tls.cacert.is_none() && tls.cert.is_none(),
            "--cacert and --cert need --tls or a rediss:// URL"
        );
        ensure!(tls.cert.is_some() == tls.key.is_some(), "a client certificate needs both cert and key");
        Ok(Login { credentials, tls: tls.config()? })
    }
}

/// The credentials and TLS configuration for connections to a cluster.
#[derive(Clone, Default)]
pub struct Login {
    /// The user and password for `AUTH`.
    pub credentials: Credentials,
    /// `None` for plain TCP.
    pub tls: Option<Arc<ClientConfig>>,
}

impl Login {
    /// Connects and logs in. `limit` bounds the connection attempt, and later each wait for a reply.
    pub fn open(&self, addr: &str, limit: Duration) -> io::Result<Client> {
        let mut client = Client::open(addr, limit, self.tls.as_ref())?;
        let auth = self.auth_arguments();
        if !auth.is_empty() {
            client.expect(&[vec!["AUTH".to_owned()], auth].concat())?;
        }
        Ok(client)
    }

    /// Like [`Self::open`], but errors include the address.
    pub fn connect(&self, addr: &str, limit: Duration) -> io::Result<Client> {
        self.open(addr, limit).map_err(|error| io::Error::new(error.kind(), format!("{addr}: {error}")))
    }

    /// The arguments of `AUTH`. Empty if there are no credentials.
    pub fn auth_arguments(&self) -> Vec<String> {
        match self.credentials.clone() {
            Credentials { user: Some(user), password } => vec![user, password.unwrap_or_default()],
            Credentials { user: None, password } => password.into_iter().collect(),
        }
    }
}

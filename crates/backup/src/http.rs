//! The HTTP client for object stores and for the services that issue their credentials.
//!
//! The library's own client refuses the self-signed certificates that nodes accept, and follows a redirect to
//! another host with the session token.

use std::path::PathBuf;

use anyhow::Context;
use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientConfigKey as Key, ClientOptions};
use reqwest::redirect::{Action, Attempt, Policy};

const REDIRECTS_MAX: usize = 10;

/// Builds clients that trust the system's CAs and the certificates in `AWS_CA_BUNDLE`.
#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) ca_bundle: Option<PathBuf>,
}

impl Connector {
    fn client(&self, options: &ClientOptions) -> anyhow::Result<reqwest::Client> {
        let is_https_only = options.get_config_value(&Key::AllowHttp).as_deref() != Some("true");
        let tls = quorate_tls::client::https_config(self.ca_bundle.as_deref(), is_https_only)
            .context("AWS_CA_BUNDLE")?;
        let duration = |key| options.get_config_value(&key).map(|text| humantime::parse_duration(&text));
        let mut builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .https_only(is_https_only)
            .redirect(Policy::custom(within_origin))
            .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))
            // Decompression would change the length of an object.
            .no_gzip()
            .no_brotli()
            .no_zstd()
            .no_deflate();
        if let Some(timeout) = duration(Key::Timeout) {
            builder = builder.timeout(timeout.context("AWS_TIMEOUT")?);
        }
        if let Some(timeout) = duration(Key::ConnectTimeout) {
            builder = builder.connect_timeout(timeout?);
        }
        Ok(builder.build()?)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let error = |error| object_store::Error::Generic { store: "S3", source: format!("{error:#}").into() };
        self.client(options).map(HttpClient::new).map_err(error)
    }
}

/// Follows a redirect only to the same scheme, host and port. The library reports any other as an error.
fn within_origin(attempt: Attempt<'_>) -> Action {
    let is_same_origin = attempt.previous().iter().all(|url| url.origin() == attempt.url().origin());
    if is_same_origin && attempt.previous().len() <= REDIRECTS_MAX {
        attempt.follow()
    } else {
        attempt.stop()
    }
}

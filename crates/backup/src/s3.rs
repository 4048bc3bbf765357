//! The configuration of the S3 client: endpoint, credentials and options, from the `AWS_…` environment
//! variables.

use std::env;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};

use crate::http::Connector;

/// The timeout of one request, such as the upload of one part.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRIES: u32 = 5;
/// The minimum and maximum backoff. Some stores accept only one write per second to an object, so no retry
/// comes sooner.
const BACKOFF_MIN: Duration = Duration::from_millis(1100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The variables that are passed on to the library. Its other options are not, because some of them disable
/// verification.
const OPTIONS: [&str; 7] = [
    "AWS_CHECKSUM_ALGORITHM",
    "AWS_VIRTUAL_HOSTED_STYLE_REQUEST",
    "AWS_TIMEOUT",
    "AWS_REQUEST_PAYER",
    "AWS_SERVER_SIDE_ENCRYPTION",
    "AWS_SSE_KMS_KEY_ID",
    "AWS_SSE_BUCKET_KEY_ENABLED",
];

/// The source of the S3 credentials. The operator selects it, so that the library never falls back to the
/// instance metadata service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Credentials {
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[default]
    Environment,
    /// AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN
    WebIdentity,
    /// The role of an ECS task, or EKS Pod Identity
    Container,
    /// The role of an EC2 instance
    Instance,
}

/// Returns the value of the first of these environment variables that is set and not blank.
pub(crate) fn env_var(names: &[&str]) -> Option<String> {
    names
        .iter()
        .filter_map(|name| env::var(name).ok())
        .map(|value| value.trim().to_owned())
        .find(|value| !value.is_empty())
}

/// Configures the client without sending a request. `env_var` looks up environment variables.
pub(crate) fn builder(
    bucket: &str,
    credentials: Credentials,
    env_var: &dyn Fn(&[&str]) -> Option<String>,
) -> anyhow::Result<AmazonS3Builder> {
    let endpoint = env_var(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
    let is_plain = endpoint.as_ref().is_some_and(|url| url.to_ascii_lowercase().starts_with("http://"));
    let client = ClientOptions::new()
        .with_timeout(REQUEST_TIMEOUT)
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_allow_http(is_plain);

    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_region(env_var(&["AWS_REGION", "AWS_DEFAULT_REGION"]).as_deref().unwrap_or("us-east-1"))
        .with_client_options(client)
        .with_http_connector(Connector { ca_bundle: env_var(&["AWS_CA_BUNDLE"]).map(Into::into) })
        .with_retry(retry_config())
        // Not all stores support DeleteObjects.
        .with_disable_bulk_delete(true);
    for (name, value) in OPTIONS.iter().filter_map(|name| Some((name, env_var(&[name])?))) {
        builder = builder.with_config(name.to_ascii_lowercase().parse()?, value);
    }

    let style = env_var(&["AWS_VIRTUAL_HOSTED_STYLE_REQUEST"]).unwrap_or_default().to_ascii_lowercase();
    let is_virtual = ["1", "true", "on", "yes", "y"].contains(&&*style);
    ensure!(
        !(is_virtual && bucket.contains(':')),
        "a bucket name with a colon cannot be part of a host name: unset AWS_VIRTUAL_HOSTED_STYLE_REQUEST"
    );
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint_url(&endpoint, is_virtual.then_some(bucket))?);
    }

    for (key, value) in credential_settings(credentials, env_var)? {
        builder = builder.with_config(key, value);
    }
    Ok(builder)
}

fn retry_config() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: BACKOFF_MIN,
            max_backoff: BACKOFF_MAX,
            ..BackoffConfig::default()
        },
        max_retries: RETRIES as usize,
        // The library measures this from the first attempt. With a shorter limit, a request that timed out
        // would not be retried.
        retry_timeout: REQUEST_TIMEOUT * RETRIES,
    }
}

/// The endpoint as the library expects it. With virtual-hosted-style requests, that includes the bucket.
fn endpoint_url(endpoint: &str, virtual_bucket: Option<&str>) -> anyhow::Result<String> {
    let (scheme, host) =
        endpoint.split_once("://").context("AWS_ENDPOINT_URL must begin with https:// or http://")?;
    let prefix = virtual_bucket.map(|bucket| format!("{bucket}.")).filter(|prefix| !host.starts_with(prefix));
    Ok(format!("{scheme}://{}{}", prefix.unwrap_or_default(), host.trim_end_matches('/')))
}

/// Whether a URL names a host of Amazon.
fn is_amazon(url: &str) -> bool {
    const DOMAINS: [&str; 6] =
        [".amazonaws.com", ".amazonaws.com.cn", ".amazonaws.eu", ".api.aws", ".c2s.ic.gov", ".sc2s.sgov.gov"];
    let Ok(url) = reqwest::Url::parse(url) else { return false };
    url.domain().is_some_and(|host| DOMAINS.iter().any(|end| host.ends_with(end)))
}

/// Where a web identity is exchanged for keys. `None` means Amazon's service, which must not get the token
/// for another store.
fn sts_endpoint(env_var: &dyn Fn(&[&str]) -> Option<String>) -> anyhow::Result<Option<String>> {
    let of_store = |name| env_var(&[name]).filter(|url| !is_amazon(url));
    let endpoint = env_var(&["AWS_ENDPOINT_URL_STS"])
        .or_else(|| of_store("AWS_ENDPOINT_URL"))
        .or_else(|| of_store("AWS_ENDPOINT_URL_S3"));
    ensure!(
        endpoint.as_ref().is_none_or(|url| url.to_ascii_lowercase().starts_with("https://")),
        "a web identity token is sent only over HTTPS: set AWS_ENDPOINT_URL_STS to the https:// address of \
         the token service"
    );
    Ok(endpoint)
}

/// Returns the settings for one source of credentials. The library chooses the source by which settings are
/// present.
fn credential_settings(
    credentials: Credentials,
    env_var: &dyn Fn(&[&str]) -> Option<String>,
) -> anyhow::Result<Vec<(Key, String)>> {
    let get = |key, name| env_var(&[name]).map(|value| (key, value));
    let (required, optional, missing) = match credentials {
        Credentials::Environment => (
            vec![
                get(Key::AccessKeyId, "AWS_ACCESS_KEY_ID"),
                get(Key::SecretAccessKey, "AWS_SECRET_ACCESS_KEY"),
            ],
            vec![get(Key::Token, "AWS_SESSION_TOKEN")],
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment, or select a role with \
             backup-credentials (--credentials)",
        ),
        Credentials::WebIdentity => (
            vec![
                get(Key::WebIdentityTokenFile, "AWS_WEB_IDENTITY_TOKEN_FILE"),
                get(Key::RoleArn, "AWS_ROLE_ARN"),
            ],
            vec![
                get(Key::RoleSessionName, "AWS_ROLE_SESSION_NAME"),
                sts_endpoint(env_var)?.map(|url| (Key::StsEndpoint, url)),
            ],
            "a web identity needs AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN",
        ),
        Credentials::Container => (
            match get(Key::ContainerCredentialsRelativeUri, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
                None => vec![
                    get(Key::ContainerCredentialsFullUri, "AWS_CONTAINER_CREDENTIALS_FULL_URI"),
                    get(Key::ContainerAuthorizationTokenFile, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
                ],
                relative => vec![relative],
            },
            Vec::new(),
            "a container role needs AWS_CONTAINER_CREDENTIALS_RELATIVE_URI, or \
             AWS_CONTAINER_CREDENTIALS_FULL_URI and AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ),
        Credentials::Instance => {
            let endpoint = get(Key::MetadataEndpoint, "AWS_EC2_METADATA_SERVICE_ENDPOINT");
            (Vec::new(), vec![endpoint.map(|(key, url)| (key, url.trim_end_matches('/').to_owned()))], "")
        }
    };

    if required.contains(&None) {
        bail!("there are no credentials: {missing}");
    }
    Ok(required.into_iter().chain(optional).flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")];

    fn configured(credentials: Credentials, more: &[(&str, &str)]) -> anyhow::Result<AmazonS3Builder> {
        let env_var = |names: &[&str]| {
            more.iter().find(|(name, _)| names.contains(name)).map(|(_, value)| (*value).to_owned())
        };
        builder("backups", credentials, &env_var)
    }

    #[test]
    fn a_source_that_lacks_its_variables_is_an_error_and_no_fallback() {
        let refusal = |credentials, more| configured(credentials, more).unwrap_err().to_string();
        assert!(refusal(Credentials::Environment, &KEYS[..1]).contains("AWS_SECRET_ACCESS_KEY"));
        assert!(refusal(Credentials::WebIdentity, &KEYS).contains("AWS_ROLE_ARN"));
        assert!(refusal(Credentials::Container, &KEYS).contains("AWS_CONTAINER_CREDENTIALS_FULL_URI"));
    }

    #[test]
    fn a_selected_role_is_used_although_keys_are_set() {
        let variables = [KEYS[0], KEYS[1], ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/role")];
        let builder = configured(Credentials::Container, &variables).unwrap();
        assert_eq!(builder.get_config_value(&Key::AccessKeyId), None);
        assert_eq!(builder.get_config_value(&Key::ContainerCredentialsRelativeUri).unwrap(), "/role");
    }

    #[test]
    fn the_virtual_host_style_puts_the_bucket_into_the_endpoint_once() {
        for (style, given, used) in [
            ("true", "https://store.example/", "https://backups.store.example"),
            ("TRUE", "https://backups.store.example", "https://backups.store.example"),
            ("false", "https://store.example", "https://store.example"),
        ] {
            let variables =
                [KEYS[0], KEYS[1], ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", style), ("AWS_ENDPOINT_URL", given)];
            let builder = configured(Credentials::Environment, &variables).unwrap();
            assert_eq!(builder.get_config_value(&Key::Endpoint).unwrap(), used);
        }
    }

    #[test]
    fn a_web_identity_goes_to_amazon_only_for_a_store_of_amazon() {
        let sts = |name, url| {
            let variables = [("AWS_WEB_IDENTITY_TOKEN_FILE", "token"), ("AWS_ROLE_ARN", "role"), (name, url)];
            configured(Credentials::WebIdentity, &variables)
                .map(|built| built.get_config_value(&Key::StsEndpoint))
        };
        for name in ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"] {
            for url in ["https://store.example:9000", "https://s3.amazonaws.com.example"] {
                assert_eq!(sts(name, url).unwrap().as_deref(), Some(url));
            }
            assert_eq!(sts(name, "https://s3.eu-central-1.amazonaws.com/").unwrap(), None);
            assert!(
                sts(name, "http://store.example").unwrap_err().to_string().contains("AWS_ENDPOINT_URL_STS")
            );
        }
    }

    #[test]
    fn the_library_knows_every_option() {
        assert!(OPTIONS.iter().all(|name| name.to_ascii_lowercase().parse::<Key>().is_ok()));
    }
}

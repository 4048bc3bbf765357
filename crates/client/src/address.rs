//! Parses addresses on the command line: `HOST[:PORT]`, or a Redis URL as applications use it.
//!
//! No error from this module contains a password.

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use percent_encoding::percent_decode_str;
use url::Url;

const PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;
/// The suffixes of URL option names.
const OPTIONS: [&str; 7] = ["cert", "certs", "file", "key", "user", "password", "db"];
/// The placeholder for a password in messages.
const HIDDEN: &str = "***";

/// A user name and a password. Each is optional.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
}

/// The files that a `rediss://` URL names.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    pub(crate) cacert: Option<PathBuf>,
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
}

/// The primary that a `redis+sentinel://` URL names, and the credentials for its Sentinels.
#[derive(Clone, PartialEq, Eq)]
pub struct Sentinel {
    /// The name under which the Sentinels know the primary.
    pub primary: String,
    /// The credentials for the Sentinels, not for the primary.
    pub credentials: Credentials,
}

/// A parsed address.
#[derive(Clone, PartialEq, Eq)]
pub struct Address {
    /// The hosts as they were typed, plus the name of a Sentinel primary. It contains no secret.
    pub name: String,
    /// `HOST:PORT`. Only a Sentinel URL has more than one.
    pub hosts: Vec<String>,
    pub(crate) credentials: Credentials,
    pub(crate) tls: Option<TlsFiles>,
    /// The database number, if the URL has one.
    pub database: Option<u32>,
    /// Set for a Sentinel URL.
    pub sentinel: Option<Sentinel>,
}

impl Address {
    /// Parses `HOST[:PORT]`, or a `redis`, `rediss`, `valkey` or `valkeys` URL, each also with `+sentinel`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").unwrap_or(("redis", text));
        let scheme = scheme.to_ascii_lowercase();
        let (scheme, is_sentinel) = scheme.strip_suffix("+sentinel").map_or((&*scheme, false), |s| (s, true));
        let mut tls = match scheme {
            "redis" | "valkey" => None,
            "rediss" | "valkeys" => Some(TlsFiles::default()),
            _ => bail!("a URL begins with redis://, rediss://, redis+sentinel:// or rediss+sentinel://"),
        };
        // Users leave `/`, `?` and `#` in passwords unescaped, so the credentials are split off before the
        // URL is parsed.
        let (userinfo, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let is_in_query = |query: &str| OPTIONS.iter().any(|name| query.contains(&format!("{name}=")));
        ensure!(
            !userinfo.split_once('?').is_some_and(|(_, query)| is_in_query(query)),
            "an option of the URL has a `@`: write it as %40"
        );
        let (user, password) = userinfo.split_once(':').unwrap_or(("", userinfo));
        let (authority, tail) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let port = if is_sentinel { SENTINEL_PORT } else { PORT };
        let hosts = authority.split(',').map(|host| with_port(host, port)).collect::<Option<Vec<_>>>();
        let hosts = hosts
            .context("expected HOST[:PORT], with a port from 1 to 65535 and an IPv6 address in brackets")?;
        let url = Url::parse(&format!("redis://host{tail}")).context("the URL is malformed")?;
        ensure!(url.fragment().is_none(), "the URL has a `#`: write it as %23");
        let (mut of_sentinel, mut database) = (Credentials::default(), None);
        for option in url.query().unwrap_or_default().split_terminator('&') {
            let (name, value) = option.split_once('=').unwrap_or_default();
            match (name, decoded(value)?, &mut tls) {
                ("cacert" | "ssl_ca_certs", file, Some(tls)) => tls.cacert = file.map(Into::into),
                ("cert" | "ssl_certfile", file, Some(tls)) => tls.cert = file.map(Into::into),
                ("key" | "ssl_keyfile", file, Some(tls)) => tls.key = file.map(Into::into),
                ("sentinel-user", user, _) => of_sentinel.user = user,
                ("sentinel-password", password, _) => of_sentinel.password = password,
                ("db", Some(number), _) => database = Some(database_number(&number)?),
                _ => bail!(
                    "the options of a URL are db, sentinel-user and sentinel-password, and with rediss:// \
                     cacert, cert and key"
                ),
            }
        }
        let mut path = url.path().split('/').filter(|segment| !segment.is_empty());
        let (mut name, mut sentinel) = (authority.to_owned(), None);
        if is_sentinel {
            let segment = path.next().context("the URL lacks /NAME of the primary")?;
            name = format!("{name}/{segment}");
            sentinel = decoded(segment)?.map(|primary| Sentinel { primary, credentials: of_sentinel });
        }
        ensure!(is_sentinel || hosts.len() == 1, "only a redis+sentinel:// URL names several hosts");
        if let Some(number) = path.next() {
            let number = database_number(number)?;
            ensure!(database.is_none_or(|other| other == number), "the URL names two databases");
            database = Some(number);
        }
        ensure!(path.next().is_none(), "the path of the URL continues after the database");
        let credentials = Credentials { user: decoded(user)?, password: decoded(password)? };
        Ok(Self { name, hosts, credentials, tls, database, sentinel })
    }

    /// Parses the address of a Quorate node. Sentinel URLs are rejected.
    pub fn parse_node(text: &str) -> anyhow::Result<Self> {
        let address = Self::parse(text)?;
        ensure!(
            address.sentinel.is_none(),
            "every node accepts every command: use redis://HOST:PORT of any node"
        );
        Ok(address)
    }
}

/// Splits `HOST:PORT`. The port is required.
pub fn host_and_port(addr: &str) -> anyhow::Result<(&str, u16)> {
    match split(addr) {
        Some((host, Some(port))) => Ok((host, port)),
        _ => bail!("'{}' is not HOST:PORT", redacted(addr)),
    }
}

fn split(authority: &str) -> Option<(&str, Option<u16>)> {
    let is_bare = !authority.contains(|c: char| "@/?#".contains(c) || c.is_whitespace());
    let url = Url::parse(&format!("redis://{authority}")).ok().filter(|url| is_bare && url.has_host())?;
    match url.port() {
        None if authority.ends_with(':') => None,
        None => Some((authority, None)),
        Some(0) => None,
        Some(port) => Some((authority.rsplit_once(':')?.0, Some(port))),
    }
}

fn with_port(authority: &str, default: u16) -> Option<String> {
    split(authority).map(|(host, port)| format!("{host}:{}", port.unwrap_or(default)))
}

fn database_number(text: &str) -> anyhow::Result<u32> {
    text.parse().ok().context("the database in the URL is not a number")
}

/// Percent-decodes a text. Returns `None` if it is empty.
fn decoded(text: &str) -> anyhow::Result<Option<String>> {
    let text = percent_decode_str(text).decode_utf8().ok().context("a %-escape in the URL is not UTF-8")?;
    Ok(Some(text.into_owned()).filter(|text| !text.is_empty()))
}

/// Hides the user information and the query of a URL, because either can hold a password. Other text is
/// unchanged.
pub fn redacted(word: &str) -> String {
    let begin = word.find("://").map(|at| at + "://".len());
    let has_password = word.rsplit_once('@').is_some_and(|(userinfo, host)| {
        // `HOST:PORT@PORT` names the bus of a node.
        userinfo.contains(':') && host.parse::<u16>().is_err()
    });
    let Some((scheme, rest)) = begin.or(has_password.then_some(0)).map(|at| word.split_at(at)) else {
        return word.to_owned();
    };
    let (userinfo, rest) =
        rest.rsplit_once('@').map_or((None, rest), |(userinfo, rest)| (Some(userinfo), rest));
    if userinfo.is_some_and(|userinfo| userinfo.contains("password=")) {
        return format!("{scheme}{HIDDEN}");
    }
    let userinfo = userinfo.map_or_else(String::new, |_| format!("{HIDDEN}@"));
    match rest.split_once('?') {
        Some((rest, _)) => format!("{scheme}{userinfo}{rest}?{HIDDEN}"),
        None => format!("{scheme}{userinfo}{rest}"),
    }
}

/// Replaces each of the command-line `arguments` in a message with its [`redacted`] form.
pub fn without_passwords(message: &str, arguments: impl IntoIterator<Item = String>) -> String {
    let mut message = message.to_owned();
    for argument in arguments {
        // clap quotes only the value of `--option=VALUE`.
        let value =
            argument.strip_prefix("--").and_then(|option| option.split_once('=')).map(|(_, value)| value);
        let word = value.unwrap_or(&argument);
        let shown = redacted(word);
        if shown != word {
            message = message.replace(word, &shown);
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(text: &str) -> String {
        format!("{:#}", Address::parse(text).err().unwrap_or_else(|| panic!("{text} is accepted")))
    }

    #[test]
    fn hosts_get_the_default_port() {
        for (text, host) in [
            ("db1", "db1:6379"),
            ("db_1.example:7000", "db_1.example:7000"),
            ("[::1]", "[::1]:6379"),
            (" REDIS://[fd00::1]:7000/ \n", "[fd00::1]:7000"),
            ("valkey://10.0.0.1/0", "10.0.0.1:6379"),
        ] {
            assert_eq!(Address::parse(text).unwrap().hosts, [host], "{text}");
        }
    }

    #[test]
    fn a_url_gives_credentials_database_and_tls_files() {
        let url = Address::parse("rediss://app:p%40ss@db1:6380/3?cacert=/a+b%20c.crt").unwrap();
        assert_eq!(
            (url.credentials.user.as_deref(), url.credentials.password.as_deref()),
            (Some("app"), Some("p@ss"))
        );
        assert_eq!((url.name.as_str(), url.database), ("db1:6380", Some(3)));
        assert_eq!(url.tls.unwrap().cacert, Some("/a+b c.crt".into()));
        for (text, password) in [("redis://:a/b?c#d@e@db1", "a/b?c#d@e"), ("redis://only@db1", "only")] {
            let url = Address::parse(text).unwrap();
            assert_eq!((url.credentials.user, url.credentials.password), (None, Some(password.into())));
        }
    }

    #[test]
    fn a_sentinel_url_names_several_hosts_and_a_primary() {
        let url = Address::parse("redis+sentinel://:x@s1,s2:5000/main/0?sentinel-password=y").unwrap();
        assert_eq!(url.hosts, ["s1:26379", "s2:5000"]);
        assert_eq!((url.name.as_str(), url.database), ("s1,s2:5000/main", Some(0)));
        let sentinel = url.sentinel.unwrap();
        assert_eq!(
            (sentinel.primary.as_str(), sentinel.credentials.password.as_deref()),
            ("main", Some("y"))
        );
        assert!(Address::parse_node("redis+sentinel://s1/main").is_err());
    }

    #[test]
    fn invalid_urls_are_refused_without_showing_the_password() {
        for (rest, why) in [
            ("", "HOST[:PORT]"),
            ("db1:", "HOST[:PORT]"),
            ("db1:0", "HOST[:PORT]"),
            ("db1:65536", "HOST[:PORT]"),
            ("db1:6379x", "HOST[:PORT]"),
            ("::1", "HOST[:PORT]"),
            ("db 1", "HOST[:PORT]"),
            ("db1,db2", "several hosts"),
            ("db1/zero", "not a number"),
            ("db1/0/1", "continues after"),
            ("db1/0?db=1", "two databases"),
            ("db1#x", "%23"),
            ("db1?sentinel-password=x@db2", "%40"),
            ("db1?cacert=ca.crt", "options of a URL"),
            ("db1?timeout", "options of a URL"),
        ] {
            let text = refusal(&format!("redis://:hunter2@{rest}"));
            assert!(text.contains(why) && !text.contains("hunter2"), "{rest}: {text}");
        }
        assert!(refusal("http://db1").contains("redis://"));
        assert!(!refusal("redis://user:hunter2").contains("hunter2"));
    }

    #[test]
    fn messages_lose_the_passwords_of_the_command_line() {
        for (argument, message, shown) in [
            ("redis://u:a@b@db1/0", "unexpected 'redis://u:a@b@db1/0'", "unexpected 'redis://***@db1/0'"),
            ("--to=redis://db1?password=x", "bad redis://db1?password=x", "bad redis://db1?***"),
            ("redis://db1?password=x@y", "redis://db1?password=x@y", "redis://***"),
            ("u:pw@db1:6379", "no u:pw@db1:6379", "no ***@db1:6379"),
            ("db1:6379@700", "db1:6379@700", "db1:6379@700"),
            ("s3://bucket/prefix", "s3://bucket/prefix", "s3://bucket/prefix"),
        ] {
            assert_eq!(without_passwords(message, [argument.to_owned()]), shown);
        }
    }
}

//! The `origin` parameter, which configures read-through and write-through caching of HTTP sources.

use std::sync::Arc;
use std::time::Duration;

/// The default for `ttl=`.
const TTL_MS: u64 = 60_000;
const TTL_MS_MAX: u64 = 366 * 24 * 3600 * 1000;

/// How writes to cached keys reach the origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WritePolicy {
    /// Writes are not sent to the origin.
    CacheOnly,
    /// Write-behind: writes are sent asynchronously.
    Behind,
    /// Write-through: the client waits until the origin has the write.
    Through,
}

/// A key prefix and the HTTP origin that its keys are fetched from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The key prefix.
    pub prefix: Arc<str>,
    /// The base URL, to which the rest of the key is appended.
    pub url: Arc<str>,
    /// The TTL of a fetched value.
    pub ttl: Duration,
    /// The write policy.
    pub writes: WritePolicy,
}

impl Origin {
    /// Parses any number of `PREFIX URL [ttl=MS] [write=behind|through]`.
    ///
    /// # Errors
    /// A message that names the invalid origin.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, String> {
        let mut origins: Vec<Self> = Vec::new();
        let mut words = text.split_ascii_whitespace().peekable();
        while let Some(prefix) = words.next() {
            if prefix.contains('=') || prefix.contains("://") {
                return Err(format!(
                    "{prefix} is not a key prefix: PREFIX URL [ttl=MS] [write=behind|through]"
                ));
            }
            let wrong = |why: &str| format!("the origin of {prefix} {why}");
            let url = words.next().ok_or_else(|| wrong("has no URL"))?;
            check_url(url).map_err(wrong)?;
            let clashes =
                |other: &&Self| other.prefix.starts_with(prefix) || prefix.starts_with(&*other.prefix);
            if let Some(other) = origins.iter().find(clashes) {
                return Err(format!(
                    "{prefix} and {} have keys in common: each key has one origin",
                    other.prefix
                ));
            }
            let mut origin = Self {
                prefix: prefix.into(),
                url: url.into(),
                ttl: Duration::from_millis(TTL_MS),
                writes: WritePolicy::CacheOnly,
            };
            while let Some((name, value)) = words.peek().and_then(|word| word.split_once('=')) {
                words.next();
                match (name, value) {
                    ("ttl", ms) => {
                        let ms = ms.parse().ok().filter(|ms| (1..=TTL_MS_MAX).contains(ms));
                        let ms = ms.ok_or_else(|| wrong("needs a ttl in milliseconds, of a year at most"))?;
                        origin.ttl = Duration::from_millis(ms);
                    }
                    ("write", "behind") => origin.writes = WritePolicy::Behind,
                    ("write", "through") => origin.writes = WritePolicy::Through,
                    ("write", _) => return Err(wrong("takes write=behind or write=through")),
                    _ => {
                        return Err(wrong(&format!(
                            "has the unknown option {name}: there are ttl and write"
                        )));
                    }
                }
            }
            origins.push(origin);
        }
        Ok(origins)
    }
}

/// Checks what is possible without a URL parser. The server validates the rest.
fn check_url(url: &str) -> Result<(), &'static str> {
    let rest = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    let rest = rest.ok_or("needs a URL that begins with http:// or https://")?;
    let (host, path) = rest.split_once('/').ok_or("needs a URL with a path, at least a / behind the host")?;
    if host.is_empty() || host.starts_with(':') {
        return Err("needs a URL with a host");
    }
    if host.contains('@') {
        return Err("has a password in its URL, which CONFIG GET would show");
    }
    if path.contains('#') {
        return Err("has a # in its URL: the origin would not receive what follows it");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_follow_each_other() {
        let text = "user: http://10.0.0.5:80/u/ ttl=5000 write=behind  page/ https://pages/?name=";
        let origins = Origin::parse_all(text).unwrap();
        assert_eq!(origins.len(), 2);
        assert_eq!((&*origins[0].prefix, &*origins[0].url), ("user:", "http://10.0.0.5:80/u/"));
        assert_eq!((origins[0].ttl, origins[0].writes), (Duration::from_secs(5), WritePolicy::Behind));
        assert_eq!((origins[1].ttl, origins[1].writes), (Duration::from_secs(60), WritePolicy::CacheOnly));
        assert_eq!(Origin::parse_all(" "), Ok(Vec::new()));
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (text, why) in [
            ("http://h/", "http://h/ is not a key prefix"),
            ("user:", "the origin of user: has no URL"),
            ("user: ftp://h/", "begins with http:// or https://"),
            ("user: http://h", "a / behind the host"),
            ("user: http://:80/", "with a host"),
            ("user: http://me:pw@h/", "a password in its URL"),
            ("user: http://h/#", "a # in its URL"),
            ("user: http://h/ ttl=0", "a ttl in milliseconds"),
            ("user: http://h/ ttl=60s", "a ttl in milliseconds"),
            ("user: http://h/ write=back", "takes write=behind or write=through"),
            ("user: http://h/ tll=5", "the unknown option tll"),
            ("user: http://h/ user:vip: http://i/", "user:vip: and user: have keys in common"),
        ] {
            let said = Origin::parse_all(text).unwrap_err();
            assert!(said.contains(why), "{text}: {said}");
        }
    }
}

//! The `tls-*` parameters. They arrive as text, so that the subcommands' client does not depend on the crates
//! of a node.

use std::path::PathBuf;

/// Returns the value of a parameter as CONFIG GET shows it.
pub type Parameters<'a> = dyn Fn(&str) -> String + Send + Sync + 'a;

/// The name of an invalid parameter, and the reason.
pub type InvalidParameter = (&'static str, String);

/// Whether clients must present a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientCertMode {
    Required,
    Ignored,
    /// It must be valid if it is presented.
    Optional,
}

impl ClientCertMode {
    pub(crate) fn of(parameters: &Parameters<'_>) -> Self {
        match parameters("tls-auth-clients").as_str() {
            "no" => Self::Ignored,
            "optional" => Self::Optional,
            _ => Self::Required,
        }
    }
}

/// Whether the cluster bus uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BusTlsMode {
    Off,
    /// Accepts both, and tries TLS first when connecting.
    Both,
    On,
}

impl BusTlsMode {
    pub(crate) fn of(parameters: &Parameters<'_>) -> Self {
        match parameters("tls-cluster").as_str() {
            "no" => Self::Off,
            "both" => Self::Both,
            _ => Self::On,
        }
    }
}

/// The file or directory that a parameter names, if it is set.
pub(crate) fn path(parameters: &Parameters<'_>, name: &str) -> Option<PathBuf> {
    Some(parameters(name)).filter(|path| !path.is_empty()).map(PathBuf::from)
}

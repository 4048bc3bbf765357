//! The TLS parameters, which use Redis's names.

use super::{INT_MAX, Parameter, count, node, seconds};
use crate::config::kind::Kind;

const fn no_effect(name: &'static str, kind: Kind, default: &'static str) -> Parameter {
    node(name, kind, default).doc("No effect: the TLS library (rustls) chooses safe settings.")
}

const NO_PASSWORDS: &str = "keys with a password are not read: openssl pkey writes one without";
const fn no_password(name: &'static str) -> Parameter {
    node(name, Kind::Secret, "").fixed(NO_PASSWORDS).doc(
        "Fixed: password-protected keys are not supported. Use `openssl pkey` to write an unencrypted key.",
    )
}

pub(super) const TLS: &[Parameter] = &[
    node("tls-port", count(0, 65_535), "0").at_start().doc(
        "Sets the TLS port for clients. 0 disables it. The plaintext `port` stays open as well, unless it is \
         set to 0.",
    ),
    node("tls-cert-file", Kind::Text, "").doc(
        "Specifies the PEM file with this node's certificate, followed by its intermediate CAs unless they \
         are in `tls-ca-cert-file`. The node reloads the files every 10 seconds and on SIGHUP. A matching \
         certificate and key are used for new connections, and a mismatch is logged.",
    ),
    node("tls-key-file", Kind::Text, "").doc(
        "Specifies the PEM file with the private key for `tls-cert-file`. The key must not be \
         password-protected.",
    ),
    node("tls-client-cert-file", Kind::Text, "").doc(
        "Specifies the certificate that this node presents when it connects to other nodes. If empty, \
         `tls-cert-file` is used.",
    ),
    node("tls-client-key-file", Kind::Text, "").doc("Specifies the private key for `tls-client-cert-file`."),
    node("tls-ca-cert-file", Kind::Text, "").doc(
        "Specifies the PEM file with the certificates trusted for clients and nodes: root CAs, intermediate \
         CAs or self-signed certificates.",
    ),
    node("tls-ca-cert-dir", Kind::Text, "")
        .doc("Specifies a directory of files with additional trusted certificates."),
    node("tls-auth-clients", Kind::Enum(&["yes", "no", "optional"]), "yes").doc(
        "Determines whether TLS clients must present a certificate. With `optional`, a certificate is not \
         required but must be valid if presented.",
    ),
    node("tls-auth-clients-user", Kind::Enum(&["off", "CN"]), "off").doc(
        "With `CN`, a client whose certificate has a user's name as its common name is authenticated as that \
         user.",
    ),
    node("tls-protocols", Kind::Text, "").doc(
        "Lists the TLS versions allowed for clients: `TLSv1.2`, `TLSv1.3` or both, which is the default. The \
         cluster bus always uses TLSv1.3.",
    ),
    node("tls-cluster", Kind::Enum(&["no", "both", "yes"]), "no").doc(
        "Enables TLS on the cluster bus. With `both`, a node accepts TLS and plaintext, and tries TLS first \
         when it connects. A change does not affect open connections. To enable TLS in a running cluster, \
         restart each node with `both`, then each with `yes`.",
    ),
    node("cluster-announce-tls-port", count(0, 65_535), "0")
        .at_start()
        .doc("Sets the TLS port at which clients reach this node. 0 means `tls-port`."),
    no_effect("tls-ciphers", Kind::Text, ""),
    no_effect("tls-ciphersuites", Kind::Text, ""),
    no_effect("tls-dh-params-file", Kind::Text, ""),
    no_effect("tls-prefer-server-ciphers", Kind::Bool, "no"),
    node("tls-replication", Kind::Bool, "no").doc("No effect: see `tls-cluster`."),
    no_effect("tls-session-cache-size", count(0, INT_MAX), "20480"),
    no_effect("tls-session-cache-timeout", seconds(0, INT_MAX), "300"),
    no_effect("tls-session-caching", Kind::Bool, "yes"),
    no_password("tls-key-file-pass"),
    no_password("tls-client-key-file-pass"),
];

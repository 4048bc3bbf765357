//! `quorate tls`: a minimal private CA, for installations that have none.
#![allow(clippy::disallowed_methods, reason = "a subcommand that writes files for the operator")]

use std::fs::OpenOptions;
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use quorate_env::Random;
use quorate_env::real::RealRandom;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, date_time_ymd,
};

use crate::{files, x509};

const CA_CERT: &str = "ca.crt";
const CA_KEY: &str = "ca.key";
/// Private keys are readable only by their owner.
const PRIVATE_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;

/// Runs `quorate tls`.
pub fn run(command: &TlsCommand) -> anyhow::Result<()> {
    match command {
        TlsCommand::Init(init) => issue_node_certificates(init),
        TlsCommand::User(user) => issue_user_certificates(user),
    }
}

fn issue_node_certificates(TlsInit { dir, hosts }: &TlsInit) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
    if !dir.join(CA_KEY).exists() {
        create_ca(dir)?;
    }
    let issuer = load_ca(dir)?;
    let mut names: Vec<&str> = hosts.iter().map(String::as_str).collect();
    if names.is_empty() {
        names.push("localhost");
    }
    for name in names {
        // Local clients may connect by these names.
        let mut params = CertificateParams::new(vec![
            name.to_owned(),
            "localhost".into(),
            "127.0.0.1".into(),
            "::1".into(),
        ])?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        issue(dir, name, params, &issuer)?;
    }
    println(&format!(
        "Give each node its certificate, its key and {CA_CERT}, and start it with\n\
         \n  --set tls-port=6380 --set tls-cert-file={dir}/HOST.crt --set tls-key-file={dir}/HOST.key --set \
         tls-ca-cert-file={dir}/{CA_CERT} --set tls-auth-clients=no\n\
         \n\
         Keep {CA_KEY} off the nodes: anyone who has it can issue trusted certificates.",
        dir = dir.display()
    ));
    Ok(())
}

fn issue_user_certificates(TlsUser { dir, names }: &TlsUser) -> anyhow::Result<()> {
    let issuer = load_ca(dir)?;
    for name in names {
        let mut params = CertificateParams::new(Vec::new())?;
        params.distinguished_name.push(DnType::CommonName, name.as_str());
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        issue(dir, name, params, &issuer)?;
    }
    Ok(())
}

fn create_ca(dir: &Path) -> anyhow::Result<()> {
    let mut params = CertificateParams::new(Vec::new())?;
    // During a rotation one file holds two CAs, which clients distinguish by name.
    params
        .distinguished_name
        .push(DnType::CommonName, format!("Quorate CA {:08x}", RealRandom.next_u64() >> 32));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, 10);
    let key = KeyPair::generate()?;
    write(&dir.join(CA_KEY), &key.serialize_pem(), PRIVATE_MODE)?;
    write(&dir.join(CA_CERT), &params.self_signed(&key)?.pem(), PUBLIC_MODE)
}

fn load_ca(dir: &Path) -> anyhow::Result<Issuer<'static, KeyPair>> {
    let read = |name: &str| {
        let path = dir.join(name);
        std::fs::read_to_string(&path)
            .with_context(|| format!("cannot read {}: run `quorate tls init` to create a CA", path.display()))
    };
    let key = KeyPair::from_pem(&read(CA_KEY)?)?;
    // During a rotation the file holds two CAs.
    let is_of_key =
        |der: &_| x509::parse(der).is_some_and(|ca| ca.public_key().raw == key.subject_public_key_info());
    let ca = files::certificates(&dir.join(CA_CERT)).map_err(anyhow::Error::msg)?.into_iter().find(is_of_key);
    let ca = ca.with_context(|| format!("{CA_KEY} in {} is not the key of {CA_CERT}", dir.display()))?;
    Ok(Issuer::from_ca_cert_der(&ca, key)?)
}

fn issue(
    dir: &Path,
    name: &str,
    mut params: CertificateParams,
    issuer: &Issuer<'_, KeyPair>,
) -> anyhow::Result<()> {
    let is_name = !name.is_empty() && name != "ca" && !name.contains(['/', '\0']) && !name.starts_with('.');
    ensure!(is_name || name.parse::<IpAddr>().is_ok(), "'{name}' cannot be used as a file name");
    set_validity(&mut params, 2);
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let (cert, secret) = (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")));
    // The certificate is written last, so a reader finds either a matching pair or the old certificate.
    write(&secret, &key.serialize_pem(), PRIVATE_MODE)?;
    write(&cert, &params.signed_by(&key, issuer)?.pem(), PUBLIC_MODE)?;
    println(&format!("{} and {}", cert.display(), secret.display()));
    Ok(())
}

/// Makes the certificate valid for `years`, starting yesterday to allow for clock skew.
fn set_validity(params: &mut CertificateParams, years: i32) {
    let days = (quorate_env::clock::wall_ms() / 1000 / 86_400).cast_signed();
    let (year, month, day) = date_of(days - 1);
    params.not_before = date_time_ymd(year, month, day);
    // The last year may have no 29 February.
    params.not_after = date_time_ymd(year + years, month, day.min(28));
}

/// Converts days since 1970 to year, month and day (Hinnant, "chrono-Compatible Low-Level Date Algorithms").
fn date_of(days: i64) -> (i32, u8, u8) {
    let z = days + 719_468;
    let era = z.div_euclid(146_097);
    let of_era = z.rem_euclid(146_097);
    let year_of_era = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let shifted = (5 * of_year + 2) / 153;
    let day = of_year - (153 * shifted + 2) / 5 + 1;
    let month = if shifted < 10 { shifted + 3 } else { shifted - 9 };
    let year = year_of_era + era * 400 + i64::from(month <= 2);
    (year as i32, month as u8, day as u8)
}

fn write(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let describe = || format!("cannot write {}", path.display());
    let new = path.with_extension("new");
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&new)
        .with_context(describe)?;
    file.write_all(text.as_bytes()).with_context(describe)?;
    file.sync_all().with_context(describe)?;
    std::fs::rename(&new, path).with_context(describe)
}

#[allow(clippy::print_stdout, reason = "the output of the subcommand")]
fn println(line: &str) {
    println!("{line}");
}

/// Create a private CA and TLS certificates for nodes and users.
#[derive(Debug, Subcommand)]
pub enum TlsCommand {
    /// Issue a certificate for each node, and create a CA first if the directory has none
    Init(TlsInit),
    /// Issue a client certificate for each user. With tls-auth-clients-user CN, it authenticates as that user
    User(TlsUser),
}

/// Issue a certificate for each node, and create a CA first if the directory has none
#[derive(Debug, Args)]
pub struct TlsInit {
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = "tls")]
    pub(crate) dir: PathBuf,

    /// Host names or IP addresses by which clients reach the nodes [default: localhost]
    #[arg(value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
}

/// Issue a client certificate for each user. With tls-auth-clients-user CN, it authenticates as that user
#[derive(Debug, Args)]
pub struct TlsUser {
    /// Directory with the CA, and output directory
    #[arg(long, value_name = "DIR", default_value = "tls")]
    pub(crate) dir: PathBuf,

    /// ACL user names
    #[arg(value_name = "USER", required = true)]
    pub(crate) names: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_dates() {
        assert_eq!(date_of(0), (1970, 1, 1));
        assert_eq!(date_of(19_782), (2024, 2, 29));
        assert_eq!(date_of(20_809), (2026, 12, 22));
    }
}

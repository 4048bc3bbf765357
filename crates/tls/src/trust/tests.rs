//! Which certificates are accepted, and which are not.

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, GeneralSubtree,
    IsCa, Issuer, KeyPair, NameConstraints, SigningKey, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_parser::asn1_rs::{Any, FromDer};

use super::*;

const HOST: &str = "db1.example";
/// Certificates are valid from 2020 to 2100.
const EARLY_S: u64 = 1_500_000_000;
const VALID_S: u64 = 1_800_000_000;
const LATE_S: u64 = 4_200_000_000;

struct Issued {
    der: CertificateDer<'static>,
    params: CertificateParams,
    key: KeyPair,
}

/// Self-signed without an issuer.
fn issue(name: &str, issuer: Option<&Issued>, change: impl FnOnce(&mut CertificateParams)) -> Issued {
    let mut params = CertificateParams::new(vec![HOST.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(2100, 1, 1));
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let certificate = match issuer {
        Some(issuer) => params.signed_by(&key, &Issuer::from_params(&issuer.params, &issuer.key)),
        None => params.self_signed(&key),
    };
    Issued { der: certificate.unwrap().der().clone(), params, key }
}

fn as_ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

fn der(tag: u8, contents: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(contents.len()).unwrap().to_be_bytes();
    let length = match contents.len() {
        ..128 => vec![low],
        128..256 => vec![0x81, low],
        _ => vec![0x82, high, low],
    };
    [&[tag][..], &length, contents].concat()
}

/// rcgen writes only version 3: this drops the version and the extensions, and signs again.
fn version_1(name: &str, issuer: &Issued) -> Issued {
    let issued = issue(name, Some(issuer), |_| {});
    let parsed = parse(&issued.der).unwrap();
    let mut rest = Any::from_der(parsed.tbs_certificate.as_ref()).unwrap().1.data;
    let mut fields = Vec::new();
    while let Ok((after, _)) = Any::from_der(rest) {
        fields.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    let signed = der(0x30, &fields[1..7].concat());
    let signature = der(3, &[vec![0], issuer.key.sign(&signed).unwrap()].concat());
    let whole = der(0x30, &[&signed, fields[2], &signature].concat());
    Issued { der: whole.into(), params: issued.params.clone(), key: issued.key }
}

fn trust(listed: &[&Issued]) -> Trust {
    Trust::new(listed.iter().map(|issued| issued.der.clone()).collect())
}

fn at(seconds: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

/// The verdict on a chain, which must be the same for a server and a client.
fn verification(trust: &Trust, chain: &[&Issued], seconds: u64) -> String {
    let intermediates: Vec<_> = chain[1..].iter().map(|issued| issued.der.clone()).collect();
    let (end, name) = (&chain[0].der, HOST.try_into().unwrap());
    let server =
        format!("{:?}", trust.verify_server_cert(end, &intermediates, &name, &[], at(seconds)).map(drop));
    assert_eq!(server, format!("{:?}", trust.verify_client_cert(end, &intermediates, at(seconds)).map(drop)));
    server
}

#[track_caller]
fn expect(trust: &Trust, chain: &[&Issued], wanted: &str) {
    let verification = verification(trust, chain, VALID_S);
    assert!(verification.contains(wanted), "{verification}");
}

#[test]
fn each_kind_is_accepted_for_its_period_and_name_only() {
    let (ca, own) = (issue("ca", None, as_ca), issue("own", None, as_ca));
    let only_common_name = issue(HOST, None, |params| params.subject_alt_names.clear());
    let trust = trust(&[&ca, &own, &only_common_name]);
    let (old, marked) = (version_1(HOST, &ca), issue("marked", Some(&ca), as_ca));
    for issued in [&own, &only_common_name, &old, &marked, &issue("ordinary", Some(&ca), |_| {})] {
        expect(&trust, &[issued], "Ok");
        assert!(verification(&trust, &[issued], EARLY_S).contains("NotValidYet"));
        assert!(verification(&trust, &[issued], LATE_S).contains("Expired"));
        // Beside a subjectAltName, the common name does not count.
        for name in ["db2.example", "own", "marked", "10.0.0.1"] {
            let verification =
                trust.verify_server_cert(&issued.der, &[], &name.try_into().unwrap(), &[], at(VALID_S));
            assert!(format!("{verification:?}").contains("NotValidForName"), "{name}: {verification:?}");
        }
    }
}

#[test]
fn the_name_of_a_trusted_certificate_is_not_enough() {
    let (own, impostor) = (issue("own", None, as_ca), issue("own", None, as_ca));
    let trust = trust(&[&own]);
    expect(&trust, &[&impostor], "BadSignature");
    expect(&trust, &[&impostor, &own], "BadSignature");
    expect(&trust, &[&version_1(HOST, &impostor)], "BadSignature");
    expect(&trust, &[&issue("marked", Some(&impostor), as_ca)], "BadSignature");
    expect(&trust, &[&issue("other", None, as_ca)], "UnknownIssuer");
}

#[test]
fn extensions_restrict_a_certificate_that_is_trusted_itself() {
    let server = issue("server", None, |params| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let critical = issue("critical", None, |params| {
        let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
        extension.set_criticality(true);
        params.custom_extensions.push(extension);
    });
    let no_ca = issue("no ca", None, |params| params.is_ca = IsCa::ExplicitNoCa);
    let all = trust(&[&server, &critical, &no_ca]);
    assert!(all.verify_server_cert(&server.der, &[], &HOST.try_into().unwrap(), &[], at(VALID_S)).is_ok());
    let as_client = all.verify_client_cert(&server.der, &[], at(VALID_S));
    assert_eq!(as_client.unwrap_err(), CertificateError::InvalidPurpose.into());
    expect(&all, &[&critical], "Critical");
    for trust in [all, trust(&[&no_ca])] {
        expect(&trust, &[&no_ca], "Ok");
        expect(&trust, &[&issue("admin", Some(&no_ca), |_| {})], "UnknownIssuer");
        expect(&trust, &[&version_1(HOST, &no_ca)], "UnknownIssuer");
    }
}

#[test]
fn only_a_listed_ca_without_constraints_signs_the_unusual_kinds() {
    let root = issue("root", None, as_ca);
    let (middle, leaf) = (issue("middle", Some(&root), as_ca), issue("leaf", Some(&root), |_| {}));
    expect(&trust(&[&middle]), &[&version_1(HOST, &middle)], "Ok");
    expect(&trust(&[&root]), &[&version_1(HOST, &middle), &middle], "Version1");
    expect(&trust(&[&root]), &[&version_1(HOST, &leaf), &leaf], "Version1");
    expect(&trust(&[&root]), &[&issue("marked", Some(&middle), as_ca), &middle], "MarkedAsCa");
    let old = version_1(HOST, &root);
    expect(&trust(&[&root]), &[&issue("below", Some(&old), |_| {}), &old], "Err");
    let constrained = issue("constrained", None, |params| {
        as_ca(params);
        let permitted_subtrees = vec![GeneralSubtree::DnsName("other.example".into())];
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    });
    expect(&trust(&[&constrained]), &[&version_1(HOST, &constrained)], "Version1");
    expect(&trust(&[&constrained]), &[&issue("marked", Some(&constrained), as_ca)], "MarkedAsCa");
}

#[test]
fn a_chain_is_completed_with_the_cas_that_signed_it() {
    let root = issue("root", None, as_ca);
    let upper = issue("upper", Some(&root), as_ca);
    let (lower, namesake) = (issue("lower", Some(&upper), as_ca), issue("lower", Some(&upper), as_ca));
    let leaf = issue("leaf", Some(&lower), |_| {});
    let all = trust(&[&root, &lower, &namesake, &upper]);
    let whole = [&leaf, &lower, &upper].map(|issued| issued.der.clone());
    for given in 1..=3 {
        let mut chain = whole[..given].to_vec();
        all.complete(&mut chain, at(VALID_S));
        assert_eq!(chain, whole);
    }
    for (first, seconds) in [(&root, VALID_S), (&leaf, LATE_S)] {
        let mut chain = vec![first.der.clone()];
        all.complete(&mut chain, at(seconds));
        assert_eq!(chain.len(), 1);
    }
    // An intermediate alone is a trust anchor, for what it has signed.
    expect(&trust(&[&lower]), &[&leaf], "Ok");
    expect(&trust(&[&lower]), &[&issue("leaf", Some(&upper), |_| {}), &upper], "UnknownIssuer");
}

#[tokio::test]
async fn the_peer_must_have_the_key_of_its_certificate() {
    let ca = issue("ca", None, as_ca);
    let (old, other) = (version_1(HOST, &ca), KeyPair::generate().unwrap());
    let trust = Arc::new(trust(&[&ca]));
    for (issued, version) in [(&old, &TLS12), (&old, &TLS13), (&ca, &TLS12), (&ca, &TLS13)] {
        let with = |key: &KeyPair| {
            let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
            let key = provider().key_provider.load_private_key(key).unwrap();
            Arc::new(SingleCertAndKey::from(CertifiedKey::new(vec![issued.der.clone()], key)))
        };
        let right = &issued.key;
        for (server_key, client_key, is_accepted) in
            [(right, right, true), (&other, right, false), (right, &other, false)]
        {
            let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[version]);
            let server =
                server.unwrap().with_client_cert_verifier(trust.clone()).with_cert_resolver(with(server_key));
            let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[version]);
            let client = client.unwrap().dangerous().with_custom_certificate_verifier(trust.clone());
            let client = client.with_client_cert_resolver(with(client_key));
            let (near, far) = tokio::io::duplex(1 << 16);
            let (accepted, connected) = tokio::join!(
                TlsAcceptor::from(Arc::new(server)).accept(far),
                TlsConnector::from(Arc::new(client)).connect(HOST.try_into().unwrap(), near),
            );
            assert_eq!(accepted.is_ok() && connected.is_ok(), is_accepted, "{version:?}");
        }
    }
}

//! Tests of valid, wrong, reflected, replayed, modified and truncated handshakes, and of other protocol
//! versions.

use tokio::io::{AsyncReadExt, DuplexStream};

use super::*;
use crate::transport::Class;
use crate::transport::frame::first_message;

const NONCES: (Nonce, Nonce) = ([1; 32], [2; 32]);

fn secret(text: &str) -> Secret {
    Secret::parse(text.as_bytes()).expect("long enough")
}

fn ours() -> [Secret; 1] {
    [secret("the secret of tests")]
}

fn hello() -> Hello {
    Hello::example(NONCES.0)
}

fn credentials(incarnation: u64) -> Credentials {
    Credentials { incarnation, start: 4, nonce: 5, last: 6, term: 7 }
}

fn run<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(work)
}

type Called = io::Result<Result<PeerInfo, Refusal>>;

const TAIL: HelloExtension = HelloExtension { newest: 9, flags: 1 };

/// A peer of release 9da9938, which sends no extension.
fn met(incarnation: u64) -> PeerInfo {
    PeerInfo { credentials: credentials(incarnation), extension: None }
}

/// Runs a handshake between a caller and an acceptor with the given secrets.
fn meet(
    caller: &[Secret],
    acceptor: &[Secret],
    hello: &Hello,
    answer: Result<Credentials, Refusal>,
) -> (Called, Result<AuthenticatedCaller, HandshakeError>) {
    run(async {
        let (mut near, mut far) = tokio::io::duplex(100);
        let call = async move { call(&mut near, caller, hello, || credentials(10)).await };
        let hear = async move {
            let heard = accept(&mut far, acceptor, NONCES.1, TAIL).await?;
            heard.respond(&mut far, answer).await?;
            Ok(heard)
        };
        tokio::join!(call, hear)
    })
}

/// Splits off the first message on the wire.
fn split(wire: &[u8]) -> (&[u8], &[u8]) {
    let message = first_message(wire, HANDSHAKE_BYTES_MAX).expect("well formed").expect("all there");
    (message, &wire[message.len() + 8..])
}

async fn read_what_is_there(stream: &mut DuplexStream) -> Vec<u8> {
    let mut bytes = vec![0; 1 << 16];
    let n = stream.read(&mut bytes).await.expect("open");
    bytes.truncate(n);
    bytes
}

/// Runs a caller against an acceptor that sends these fixed messages.
fn answered_with(hello: &Hello, messages: &[&[u8]]) -> (Called, Vec<u8>) {
    run(async {
        let (mut near, mut far) = tokio::io::duplex(1 << 16);
        for message in messages {
            send(&mut far, message).await.expect("the buffer has capacity");
        }
        let called = call(&mut near, &ours(), hello, || credentials(10)).await;
        (called, read_what_is_there(&mut far).await)
    })
}

/// Runs an acceptor against a caller that sends these bytes and disconnects.
fn heard_after(bytes: &[u8]) -> Result<AuthenticatedCaller, HandshakeError> {
    run(async {
        let (mut near, mut far) = tokio::io::duplex(1 << 16);
        near.write_all(bytes).await.expect("the buffer has capacity");
        near.shutdown().await.expect("open");
        accept(&mut far, &ours(), NONCES.1, TAIL).await
    })
}

/// Everything that a valid caller sends when it is challenged with this nonce.
fn caller_bytes(nonce: Nonce) -> Vec<u8> {
    let zero = Welcome::Proven { answer: Ok(credentials(11)), tag: [0; 32] };
    answered_with(&hello(), &[&encode(&Challenge::Nonce(nonce)), &encode(&zero)]).1
}

fn is_denied(called: &Called) -> bool {
    called.as_ref().is_err_and(Denied::is)
}

#[test]
fn a_caller_with_the_secret_learns_the_credentials() {
    let (called, heard) = meet(&ours(), &ours(), &hello(), Ok(credentials(11)));
    assert_eq!(called.expect("proven").expect("not refused"), met(11));
    let heard = heard.expect("proven");
    assert_eq!((heard.hello.from, heard.hello.to, heard.hello.class), (2, 3, Class::Log));
    assert_eq!(heard.caller, credentials(10));
    let refusal = Refusal { why: "a copy".to_owned(), distrust: true };
    let (called, _) = meet(&ours(), &ours(), &hello(), Err(refusal.clone()));
    assert_eq!(called.expect("proven"), Err(refusal));
}

#[test]
fn a_caller_without_the_secret_learns_nothing() {
    let (called, heard) = meet(&[secret("another secret of tests")], &ours(), &hello(), Ok(credentials(11)));
    let why = called.expect_err("a wrong secret");
    assert!(Denied::is(&why) && why.to_string().contains("--cluster-secret-file"), "{why}");
    assert!(matches!(heard, Err(HandshakeError::Secret)));
}

#[test]
fn during_a_rotation_one_common_secret_is_enough() {
    let all = ["the old secret of tests", "the new secret of tests", "a third secret of tests"].map(secret);
    let (old, new, both, later) = (&all[..1], &all[1..2], &all[..2], &all[1..]);
    for (caller, acceptor, proven) in [
        (old, both, Some(0)),
        (both, old, Some(0)),
        (both, both, Some(1)),
        (new, both, Some(1)),
        (both, new, Some(0)),
        (old, new, None),
        (old, later, None),
        (later, old, None),
    ] {
        let (called, heard) = meet(caller, acceptor, &hello(), Ok(credentials(11)));
        assert_eq!(heard.ok().map(|heard| heard.proven), proven);
        assert_eq!(called.ok(), proven.map(|_| Ok(met(11))));
    }
}

#[test]
fn an_acceptor_must_prove_it_too() {
    let challenge = encode(&Challenge::Nonce(NONCES.1));
    let welcome = |tag| encode(&Welcome::Proven { answer: Ok(credentials(11)), tag });
    assert!(is_denied(&answered_with(&hello(), &[&challenge, &welcome([0; 32])]).0));
    // Refusals must be authenticated too, because a refusal can stop a node from voting.
    let refusal = Refusal { why: "a copy".to_owned(), distrust: true };
    let refused = encode(&Welcome::Proven { answer: Err(refusal.clone()), tag: [0; 32] });
    assert!(is_denied(&answered_with(&hello(), &[&challenge, &refused]).0));
    assert!(is_denied(&answered_with(&hello(), &[&encode(&Challenge::Refused(refusal))]).0));
}

#[test]
fn a_reflected_tag_is_rejected() {
    let wire = caller_bytes(NONCES.1);
    let proof: Proof = decode(split(split(&wire).1).0).expect("a proof");
    // The test is deterministic, so this is the tag that the caller will send.
    let reflected = encode(&Welcome::Proven { answer: Ok(proof.caller), tag: proof.tag });
    let (called, sent) = answered_with(&hello(), &[&encode(&Challenge::Nonce(NONCES.1)), &reflected]);
    assert_eq!(sent, wire);
    assert!(is_denied(&called));
}

#[test]
fn a_replayed_handshake_is_rejected() {
    assert!(heard_after(&caller_bytes(NONCES.1)).is_ok(), "the original challenge");
    assert!(matches!(heard_after(&caller_bytes([3; 32])), Err(HandshakeError::Secret)), "another challenge");
    // Likewise, the acceptor's response is valid for only one caller nonce.
    let heard = heard_after(&caller_bytes(NONCES.1)).expect("proven");
    let welcome = run(async {
        let (mut near, mut far) = tokio::io::duplex(1 << 16);
        heard.respond(&mut near, Ok(credentials(11))).await.expect("the buffer has capacity");
        receive(&mut far).await.expect("a message")
    });
    let challenge = encode(&Challenge::Nonce(NONCES.1));
    let called = answered_with(&hello(), &[&challenge, &welcome]).0;
    assert_eq!(called.expect("proven"), Ok(met(11)));
    assert!(is_denied(&answered_with(&Hello { nonce: [4; 32], ..hello() }, &[&challenge, &welcome]).0));
}

#[test]
fn nothing_can_be_changed_on_the_way() {
    let wire = caller_bytes(NONCES.1);
    let (hello, rest) = split(&wire);
    let (proof, _) = split(rest);
    let deliver = |hello: &[u8], proof: &[u8]| {
        let mut wire = Vec::new();
        append_message(&mut wire, &[hello]);
        append_message(&mut wire, &[proof]);
        heard_after(&wire)
    };
    assert!(deliver(hello, proof).is_ok());
    for at in 0..hello.len() + proof.len() {
        for bit in 0..8 {
            let (mut hello, mut proof) = (hello.to_vec(), proof.to_vec());
            match at.checked_sub(hello.len()) {
                None => hello[at] ^= 1 << bit,
                Some(at) => proof[at] ^= 1 << bit,
            }
            assert!(deliver(&hello, &proof).is_err(), "bit {bit} of byte {at}");
        }
    }
    // No byte may be missing, and none may be added outside the tag.
    assert!(deliver(&[hello, b"x"].concat(), proof).is_err());
    for len in 0..wire.len() {
        assert!(heard_after(&wire[..len]).is_err(), "{len} bytes");
    }
}

#[test]
fn unauthenticated_messages_are_limited_in_size() {
    // An oversized length is rejected without waiting for the message.
    let frame = |len: u32| [(len | 1 << 31).to_le_bytes(), [0; 4]].concat();
    for len in [HANDSHAKE_BYTES_MAX as u32 + 1, 256 << 10, u32::MAX >> 1] {
        assert!(matches!(heard_after(&frame(len)), Err(HandshakeError::Malformed(_))), "{len}");
    }
    // A message of several frames.
    assert!(matches!(heard_after(&[100, 0, 0, 0, 0, 0, 0, 0]), Err(HandshakeError::Malformed(_))));
    assert!(matches!(heard_after(&[0xff; 1000]), Err(HandshakeError::Malformed(_))));
}

#[test]
fn extensions_are_exchanged() {
    let newer = Hello { extension: Some(HelloExtension { newest: 7, flags: 0 }), ..hello() };
    let (called, heard) = meet(&ours(), &ours(), &newer, Ok(credentials(11)));
    assert_eq!(called.expect("proven"), Ok(PeerInfo { extension: Some(TAIL), ..met(11) }));
    assert_eq!(heard.expect("proven").hello.extension, newer.extension);
}

#[test]
fn another_version_is_named() {
    let other = Hello { version: PROTOCOL_VERSION - 1, ..hello() };
    let (called, heard) = meet(&ours(), &ours(), &other, Ok(credentials(11)));
    let why = called.expect_err("another version").to_string();
    assert!(why.contains(&format!("version {PROTOCOL_VERSION}")), "{why}");
    assert!(matches!(heard, Err(HandshakeError::Version(v)) if v == PROTOCOL_VERSION - 1));
    // Only the prefix of another version's message is known.
    let mut wire = Vec::new();
    append_message(&mut wire, &[&encode(&(MAGIC, 99_u16))]);
    assert!(matches!(heard_after(&wire), Err(HandshakeError::Version(99))));
    let stranger = Hello { magic: 1, ..hello() };
    let (called, heard) = meet(&ours(), &ours(), &stranger, Ok(credentials(11)));
    assert!(is_denied(&called) && matches!(heard, Err(HandshakeError::Malformed(_))));
}

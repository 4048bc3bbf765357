use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, split};

use super::*;
use crate::real::RealNetwork;

/// The next pseudo-random number.
fn next(seed: &mut u64) -> usize {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*seed >> 33) as usize
}

fn restless(count: usize) -> Loops {
    Loops { net: Arc::new(RealNetwork), pool: Arc::new(Pool::new(count, Moves::AllTheTime)) }
}

async fn pair(network: &Loops) -> (Stream, Stream) {
    let mut listener = network.listen("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let (client, accepted) = tokio::join!(network.connect(&addr), listener.accept());
    (client.unwrap(), accepted.unwrap().0)
}

async fn within<T>(what: impl Future<Output = T>) -> T {
    crate::timeout(Duration::from_secs(30), what).await.expect("the test should finish within 30 s")
}

/// The expected byte at offset `at` of a stream.
fn byte(seed: u64, at: usize) -> u8 {
    (at as u64).wrapping_mul(seed | 1).to_le_bytes()[2]
}

async fn send(stream: &mut (impl tokio::io::AsyncWrite + Unpin), seed: u64, total: usize) {
    let (mut at, mut random) = (0, seed);
    while at < total {
        let n = (1 + next(&mut random) % [10, 1000, 100_000][next(&mut random) % 3]).min(total - at);
        let part: Vec<u8> = (at..at + n).map(|at| byte(seed, at)).collect();
        stream.write_all(&part).await.unwrap();
        at += n;
        if next(&mut random).is_multiple_of(8) {
            tokio::task::yield_now().await;
        }
    }
    stream.shutdown().await.unwrap();
}

async fn receive(stream: &mut (impl tokio::io::AsyncRead + Unpin), seed: u64, total: usize) {
    let (mut at, mut random) = (0, !seed);
    let mut buf = vec![0; 70_000];
    loop {
        let most = 1 + next(&mut random) % buf.len();
        let n = stream.read(&mut buf[..most]).await.unwrap();
        if n == 0 {
            break;
        }
        for (i, got) in buf[..n].iter().enumerate() {
            assert_eq!(*got, byte(seed, at + i), "seed {seed}, byte {}", at + i);
        }
        at += n;
    }
    assert_eq!(at, total, "seed {seed}");
}

#[tokio::test]
async fn no_byte_is_lost_by_moving() {
    let network = restless(2);
    for seed in 0..20 {
        let (client, server) = pair(&network).await;
        let total = 1 + (seed as usize % 4) * 400_000;
        let ((mut from_client, mut to_server), (mut from_server, mut to_client)) =
            (split(client), split(server));
        let both = async {
            tokio::join!(
                send(&mut to_server, seed, total),
                receive(&mut from_server, seed, total),
                send(&mut to_client, seed + 1000, total),
                receive(&mut from_client, seed + 1000, total)
            )
        };
        within(both).await;
    }
}

#[tokio::test]
async fn questions_and_answers_go_on_by_moving() {
    let network = restless(3);
    let (mut client, mut server) = pair(&network).await;
    let served = tokio::spawn(async move {
        let mut buf = [0; 100];
        loop {
            match server.read(&mut buf).await.unwrap() {
                0 => return server.shutdown().await.unwrap(),
                n => server.write_all(&buf[..n]).await.unwrap(),
            }
        }
    });
    let asks = async {
        for n in 0..5000_u32 {
            client.write_all(&n.to_le_bytes()).await.unwrap();
            assert_eq!(client.read_u32_le().await.unwrap(), n);
        }
        // The server still replies on a half-closed connection.
        client.write_all(b"last").await.unwrap();
        client.shutdown().await.unwrap();
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).await.unwrap();
        assert_eq!(rest, b"last");
    };
    within(asks).await;
    within(served).await.unwrap();
}

#[tokio::test]
async fn a_slow_reader_blocks_writes_but_not_shutdown() {
    let network = restless(2);
    let (client, mut server) = pair(&network).await;
    let part = [7; 10_000];
    let mut sent = 0;
    while let Ok(written) = crate::timeout(Duration::from_millis(200), server.write(&part)).await {
        sent += written.unwrap();
        assert!(sent < 50 << 20);
        // A socket moves only on reads.
        let mut buf = [0; 1];
        let _ = crate::timeout(Duration::ZERO, server.read(&mut buf)).await;
    }
    within(server.shutdown()).await.unwrap();
    drop(server);
    let mut client = client;
    let mut rest = Vec::new();
    within(client.read_to_end(&mut rest)).await.unwrap();
    assert_eq!(rest.len(), sent, "all accepted bytes arrive");
}

//! The cluster client of the crate `redis`: see `tests/clients/test_cluster_mode_clients.py`. `../rust-1.7`
//! builds it with version 1.7.

use std::time::Duration;
use std::{env, io};

use redis::cluster::{ClusterClient, ClusterConnection};
use redis::{Commands, RedisResult, cmd};

const LIBRARY: &str =
    "#!lua name=lib\nredis.register_function('echo', function(keys, args) return args[1] end)";

/// For how many of the first `keys` keys a command returns `expected`.
fn count(
    keys: usize,
    expected: &str,
    mut command: impl FnMut(String) -> RedisResult<Option<String>>,
) -> RedisResult<usize> {
    (0..keys).map(|n| Ok(usize::from(command(format!("key:{n}"))?.as_deref() == Some(expected)))).sum()
}

fn run(c: &mut ClusterConnection, step: &str, value: &str) -> RedisResult<usize> {
    match step {
        "write" => count(100, "OK", |key| c.set(key, value)),
        "read" => count(100, value, |key| c.get(key)),
        "dbsize" => cmd("DBSIZE").query(c),
        // The library does not route SCAN.
        "scan" => Ok(c.keys::<_, Vec<String>>("*")?.len()),
        "functions" => {
            cmd("FUNCTION").arg("LOAD").arg(LIBRARY).exec(c)?;
            let calls = count(10, value, |key| cmd("FCALL").arg("echo").arg(1).arg(key).arg(value).query(c))?;
            cmd("FUNCTION").arg("DELETE").arg("lib").exec(c).map(|()| calls)
        }
        "flush" => cmd("FLUSHALL").exec(c).map(|()| 1),
        _ => panic!("there is no step {step}"),
    }
}

fn main() {
    let ports = env::args().next_back().expect("ports");
    let nodes = ports.trim_matches(['[', ']']).split(", ").map(|port| format!("redis://127.0.0.1:{port}/"));
    let client = ClusterClient::builder(nodes)
        .response_timeout(Duration::from_secs(10))
        .retries(4)
        .build()
        .expect("addresses");
    let mut c = client.get_connection().expect("a cluster");
    for line in io::stdin().lines().map_while(Result::ok) {
        let (step, value) = line.split_once(' ').expect("a step and a value");
        match run(&mut c, step, value) {
            Ok(count) => println!("= {count}"),
            Err(error) => {
                println!("= {:?}", error.to_string());
                // A connection retries a failed node forever.
                c = client.get_connection().unwrap_or(c);
            }
        }
    }
}

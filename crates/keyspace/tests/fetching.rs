//! A blocked client's own node fetches the data for it (R57), so a dead node consumes nothing.

mod nodes;
use nodes::Nodes;

#[test]
fn nothing_is_given_to_clients_of_another_node() {
    let mut n = Nodes::new();
    for (client, line) in
        [("l", "BLPOP list 0"), ("z", "BZPOPMIN set 0"), ("m", "BLMOVE from to LEFT LEFT 0")]
    {
        assert_eq!(n.run(1, client, line), [""; 0]);
    }
    assert_eq!(n.run(2, "w", "RPUSH list a"), ["w: 1"]);
    assert_eq!(n.run(2, "w", "ZADD set 1 a"), ["w: 1"]);
    assert_eq!(n.run(2, "w", "RPUSH from a"), ["w: 1"]);
    for (line, there) in [("LLEN list", "1"), ("ZCARD set", "1"), ("LLEN from", "1"), ("EXISTS to", "0")] {
        assert_eq!(n.run(2, "w", line), [format!("w: {there}")], "{line}");
    }
    // Their node lives, after all.
    assert_eq!(n.fetch(1), [r#"l: ["list", "a"]"#, r#"z: ["set", "a", "1"]"#, r#"m: "a""#]);
    assert_eq!(n.run(2, "w", "EXISTS list set from"), ["w: 0"]);
    assert_eq!(n.keyspace.blocked_count(), 0);
}

#[test]
fn a_node_serves_its_own_clients_at_once() {
    let mut n = Nodes::new();
    n.run(1, "c", "BLPOP l 0");
    assert_eq!(n.run(1, "w", "RPUSH l a"), ["w: 1", r#"c: ["l", "a"]"#]);
    assert_eq!(n.fetch(1), [""; 0]);
}

#[test]
fn first_come_first_served_on_all_nodes() {
    let mut n = Nodes::new();
    for (node, client) in [(1, "a1"), (2, "b1"), (1, "a2"), (3, "c1"), (2, "b2")] {
        n.run(node, client, "BLPOP l 0");
    }
    // The first element goes to the first client and the next to the next, regardless of which node pushes
    // them.
    assert_eq!(n.run(2, "w", "RPUSH l 1"), ["w: 1"]);
    assert_eq!(n.run(2, "w", "RPUSH l 2"), ["w: 2", r#"b1: ["l", "1"]"#]);
    assert_eq!(n.fetch(2), [""; 0]);
    assert_eq!(n.fetch(1), [r#"a1: ["l", "2"]"#]);
    // Three for the three that are left.
    assert_eq!(n.run(3, "w", "RPUSH l 3 4 5"), ["w: 3", r#"c1: ["l", "3"]"#]);
    assert_eq!(n.fetch(2), [r#"b2: ["l", "4"]"#]);
    assert_eq!(n.fetch(1), [r#"a2: ["l", "5"]"#]);
}

#[test]
fn a_client_blocked_behind_a_dead_node_gets_what_it_leaves() {
    let mut n = Nodes::new();
    n.run(1, "dead", "BLPOP l 0");
    n.run(3, "lives", "BLPOP l 0");
    assert_eq!(n.run(2, "w", "RPUSH l a"), ["w: 1"]);
    assert_eq!(n.fetch(3), [""; 0], "it is for the first");
    assert_eq!(n.keyspace.overdue_fetches(&[(3, 1)]), [], "who had no time to fetch it yet");
    let over = n.keyspace.overdue_fetches(&[(3, 1)]);
    assert_eq!(over.len(), 1);
    n.call(3, over[0]);
    assert_eq!(n.fetch(3), [r#"lives: ["l", "a"]"#]);
    assert_eq!(n.run(2, "w", "RPUSH l b"), ["w: 1"]);
    n.keyspace.overdue_fetches(&[(3, 1)]);
    assert_eq!(n.keyspace.overdue_fetches(&[(3, 1)]), [], "none of its clients waits");
    assert_eq!(n.run(3, "lives", "BLPOP l 0"), [r#"lives: ["l", "b"]"#]);
}

#[test]
fn what_was_left_for_a_client_that_goes_is_there_for_the_next() {
    let mut n = Nodes::new();
    n.run(1, "dead", "BLPOP l 0");
    n.run(3, "lives", "BLPOP l 0");
    n.run(2, "w", "RPUSH l a");
    let stopped =
        "-UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)";
    assert_eq!(n.raw(2, &[b"\0drop-waiters", b"1", b"1", b"3"]), ["raw: 1", &format!("dead: {stopped}")]);
    assert_eq!(n.fetch(3), [r#"lives: ["l", "a"]"#]);
}

#[test]
fn stream_readers_are_served_at_once_and_groups_fetch() {
    let mut n = Nodes::new();
    n.run(2, "w", "XGROUP CREATE s g 0 MKSTREAM");
    n.run(1, "reads", "XREAD BLOCK 0 STREAMS s $");
    for (node, client) in [(1, "g1"), (1, "g2"), (3, "g3")] {
        n.run(node, client, &format!("XREADGROUP GROUP g {client} COUNT 1 BLOCK 0 STREAMS s >"));
    }
    let entry = |client: &str, id: &str| format!(r#"{client}: [["s", [["{id}", ["f", "v"]]]]]"#);
    assert_eq!(n.run(2, "w", "XADD s 1-0 f v"), [r#"w: "1-0""#, &entry("reads", "1-0")]);
    assert_eq!(n.run(2, "w", "XADD s 2-0 f v"), [r#"w: "2-0""#]);
    assert_eq!(n.run(2, "w", "XPENDING s g"), ["w: [0, nil, nil, nil-array]"], "nothing is claimed");
    // One fetch also serves the node's next client.
    assert_eq!(n.fetch(1), [entry("g1", "1-0"), entry("g2", "2-0")]);
    n.run(2, "w", "XADD s 3-0 f v");
    assert_eq!(n.fetch(3), [entry("g3", "3-0")]);
    // An error takes nothing, so it comes at once.
    n.run(1, "g1", "XREADGROUP GROUP g g1 BLOCK 0 STREAMS s >");
    let gone = n.run(2, "w", "DEL s");
    assert!(gone.len() == 2 && gone[1].starts_with("g1: -"), "{gone:?}");
}

#[test]
fn before_level_6_any_entry_gives_it_away() {
    let mut n = Nodes::at_level(5);
    n.run(1, "c", "BLPOP l 0");
    n.run(1, "g", "BZPOPMIN z 0");
    assert_eq!(n.run(2, "w", "RPUSH l a"), ["w: 1", r#"c: ["l", "a"]"#]);
    assert_eq!(n.run(2, "w", "ZADD z 1 a"), ["w: 1", r#"g: ["z", "a", "1"]"#]);
    assert!(n.raw(1, &[b"\0fetch", &[0; 36]])[0].starts_with("raw: -ERR unknown command"));
}

/// Clients of three nodes push and wait, nodes fetch or do not, some never again: each element is taken once,
/// or is still there, and none that lives waits beside one.
#[test]
fn nothing_is_lost_whichever_node_dies() {
    for seed in 0..4 {
        let mut random = quorate_keyspace::Random::new(seed);
        let mut n = Nodes::new();
        let (mut pushed, mut taken) = (0, Vec::new());
        for step in 0..160 {
            // The first node is dead from here on and sends nothing.
            let first = if step < 80 { 1 } else { 2 };
            let node = first + random.below(4 - first);
            let (key, other) = (random.below(3), random.below(3));
            let client = format!("c{step}");
            let seen = match random.below(8) {
                0..3 => {
                    pushed += 1;
                    n.run(node, &client, &format!("RPUSH k{key} e{pushed}"))
                }
                3..5 => n.run(node, &client, &format!("BLPOP k{key} k{other} 0")),
                5 => n.run(node, &client, &format!("BLMPOP 0 1 k{key} LEFT COUNT 2")),
                6 => n.run(node, &client, &format!("RENAMENX k{key} k{other}")),
                _ => n.fetch(node),
            };
            taken.extend(seen.iter().flat_map(|line| elements(line)));
        }
        for _ in 0..50 {
            for node in 2..4 {
                for waiter in n.passed_over(node) {
                    n.call(node, waiter);
                }
                taken.extend(n.fetch(node).iter().flat_map(|line| elements(line)));
            }
        }
        for key in 0..3 {
            let left = n.run(2, "left", &format!("LRANGE k{key} 0 -1"));
            let of_the_living =
                n.keyspace.blocked_clients_of(2, 1).into_iter().chain(n.keyspace.blocked_clients_of(3, 1));
            let key = format!("k{key}").into_bytes();
            let waits = of_the_living
                .into_iter()
                .any(|id| n.keyspace.blocked_command(id).unwrap().1.contains(&&key[..]));
            assert!(!waits || elements(&left[0]).is_empty(), "seed {seed}: somebody waits beside {left:?}");
            taken.extend(elements(&left[0]));
        }
        taken.sort();
        let mut each = taken.clone();
        each.dedup();
        assert_eq!((taken.len(), each.len()), (pushed, pushed), "seed {seed}: {taken:?}");
    }
}

/// The elements that a reply names.
fn elements(reply: &str) -> Vec<String> {
    reply.split('"').filter(|word| word.starts_with('e')).map(str::to_owned).collect()
}

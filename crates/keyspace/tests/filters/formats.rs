//! Filters in chunks, payloads and snapshots, both intact and damaged.

use quorate_data::collection::Collection;
use quorate_data::rdb::{self, Version};
use quorate_data::types::bloom::{self, Bloom, ItemHash};
use quorate_data::types::cuckoo::{self, Cuckoo, CuckooHeader, Item};
use quorate_data::types::filter::{Budget, Filter, Header};

use super::with_items;
use crate::replica::{Replica, restore};

/// What SCANDUMP returns.
pub(super) fn chunks<H: Header>(filter: &Filter<H>) -> Vec<(usize, Vec<u8>)> {
    std::iter::successors(filter.chunk(0), |(cursor, _)| filter.chunk(*cursor)).collect()
}

fn payload<H: Header>(filter: &Filter<H>) -> Vec<u8> {
    rdb::dump(&H::wrap(filter.clone()), Version::default())
}

/// A payload without its type and its footer.
fn body<H: Header>(filter: &Filter<H>) -> Vec<u8> {
    let payload = payload(filter);
    payload[1..payload.len() - 10].to_vec()
}

fn restore_body(r: &mut Replica, body: &[u8]) -> String {
    r.run_args(0, &[b"RESTORE", b"f", b"0", &rdb::file::payload(7, body, 11)])
}

fn load_chunk(r: &mut Replica, prefix: &str, cursor: usize, bytes: &[u8]) -> String {
    r.run_args(0, &[format!("{prefix}.LOADCHUNK").as_bytes(), b"f", cursor.to_string().as_bytes(), bytes])
}

/// LOADCHUNK, RESTORE and a snapshot all reproduce the filter.
pub(super) fn check_copies<H: Header>(prefix: &str, filter: &Filter<H>) {
    let (mut r, payload) = (Replica::new(1), payload(filter));
    for (cursor, bytes) in chunks(filter) {
        assert_eq!(load_chunk(&mut r, prefix, cursor, &bytes), "+OK");
    }
    assert_eq!(r.run_args(0, &[b"RESTORE", b"g", b"0", &payload]), "+OK");
    r.keyspace = restore(&r.snapshot());
    let expected = format!("\"{}\"", payload.escape_ascii());
    assert!(r.run(0, "DUMP f") == expected && r.run(0, "DUMP g") == expected);
}

fn bloom_of(settings: bloom::Settings, items: u8) -> Bloom {
    let mut filter = Bloom::new(settings).unwrap();
    (0..items).for_each(|item| filter.force(ItemHash::of(&[item])));
    filter
}

fn cuckoo_of(capacity: u32, items: u8) -> Cuckoo {
    let (settings, budget) = (cuckoo::Settings { capacity, ..Default::default() }, &mut Budget::new(0));
    let mut filter = Cuckoo::zeroed(CuckooHeader::new(settings), budget).unwrap();
    for item in 0..items {
        filter.insert(filter.plan(Item::of(&[item]), budget).unwrap().unwrap());
    }
    filter
}

fn hex<H: Header>(filter: &Filter<H>) -> String {
    let bytes = chunks(filter).into_iter().flat_map(|(_, bytes)| bytes).chain(body(filter));
    bytes.fold(String::new(), |text, byte| format!("{text}{byte:02x}"))
}

/// Logs, snapshots and Redis depend on these bytes.
#[test]
fn the_bytes_of_filters_do_not_change() {
    let bloom = bloom_of(bloom::Settings { capacity: 3, ..Default::default() }, 3);
    assert_eq!(
        hex(&bloom),
        "03000000000000000100000005000000020000000800000000000000400000000000000003000000000000007b14ae47\
         e17a743fe9862fb2350e26400800000003000000000000000001a246283268a422813016e5a289bef804020302010205\
         02020203047b14ae47e17a743f020804e9862fb2350e26400240400200050801a246283268a422020300"
    );
    assert_eq!(
        hex(&cuckoo_of(16, 24)),
        "1800000000000000080000000000000000000000000000000200000000000000020014000100cfae5f3d830065b7a000\
         0c00eb21e200051476cea4003e468600aa00c9813600813016e5a2898214040202020802180200020202140201020805\
         10cfae5f3d830065b7a0000c00eb21e20002080510051476cea4003e468600aa00c981360000"
    );
    // The checksum of a filter whose insertions have displaced fingerprints.
    assert_eq!(
        payload(&cuckoo_of(128, 255)).last_chunk().copied().map(u64::from_le_bytes),
        Some(11_132_540_206_326_001_665)
    );
}

#[test]
fn a_large_filter_is_copied_in_several_chunks() {
    let filter = bloom_of(bloom::Settings { capacity: 30, error: 0.01, expansion: 23_000 }, 255);
    assert_eq!((filter.layer_count(), chunks(&filter).len()), (2, 4));
    check_copies("BF", &filter);
}

#[test]
fn a_compressed_layer_of_32_mib_is_restored() {
    let size = 32 << 20;
    // 32 literal zeros, and then references that each repeat 264 of them.
    let packed = [&[31][..], &[0; 32], &[0xe0, 255, 0].repeat(size / 264)].concat();
    let length = |n: usize| [&[0x80][..], &(n as u32).to_be_bytes()].concat();
    let mut items = body(&cuckoo_of(4, 0))[..9].to_vec();
    for number in [1, size / 2, 0, 0, 2, 20, 1, size / 2] {
        items.extend([vec![2], length(number)].concat());
    }
    items.extend([vec![5, 0xc3], length(packed.len()), length(size), packed, vec![0]].concat());
    let mut r = Replica::new(1);
    assert_eq!(restore_body(&mut r, &items), "+OK");
    assert_eq!(r.run(0, "CF.INSERTNX f ITEMS x x"), "[1, 0]");
}

/// Each prefix, and several changes of each byte and of each 64-bit word.
fn damaged(bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut all = vec![[bytes, b"\0"].concat()];
    for at in 0..bytes.len() {
        all.push(bytes[..at].to_vec());
        for (len, byte) in [(1, 0), (1, 0x80), (1, bytes[at] ^ 1), (8, 0), (8, 0xff)] {
            let mut changed = bytes.to_vec();
            changed[at..bytes.len().min(at + len)].fill(byte);
            all.push(changed);
        }
    }
    all
}

fn check_damage<H: Header>(prefix: &str, filter: &Filter<H>) {
    let (mut r, mut outcomes) = (Replica::new(1), [0, 0]);
    r.run(0, "\0directory.set config.maxmemory 2000000");
    let mut check = |reply: String, r: &mut Replica| {
        let is_accepted = reply == "+OK";
        outcomes[usize::from(is_accepted)] += 1;
        assert!(!reply.contains("internal"), "{reply}");
        if is_accepted {
            let added = r.run(0, &with_items(&format!("{prefix}.INSERT f ITEMS"), 12));
            if added.starts_with('[') {
                assert_eq!(r.run(0, &format!("{prefix}.EXISTS f item0")), "1");
            }
            let others =
                [&format!("{prefix}.INFO f"), "CF.DEL f item0", "CF.COMPACT f"].map(|line| r.run(0, line));
            assert!(!(added + &others.concat()).contains("internal"));
            r.keyspace = restore(&r.snapshot());
        }
        assert_eq!(r.run(0, "DEL f") == "1", is_accepted);
    };
    for header in damaged(&filter.header().encode()) {
        check(load_chunk(&mut r, prefix, 1, &header), &mut r);
    }
    for body in damaged(&body(filter)) {
        check(restore_body(&mut r, &body), &mut r);
    }
    assert!(outcomes[0] > 100 && outcomes[1] > 100, "{outcomes:?}");

    let fields = Vec::from_iter(filter.fields_from(0));
    let builds = |fields: &[&[u8]]| {
        let mut builder = Filter::<H>::builder();
        fields.iter().all(|field| builder.push(field)) && builder.finish(0).is_some()
    };
    let [header, first, second] = &fields[..] else { panic!("{} fields", fields.len()) };
    assert!(builds(&[header, first, second]));
    assert!(!builds(&[]) && !builds(&[header, first]) && !builds(&[header, first, second, second]));
    assert!(!builds(&[header, &first[1..], second]) && !builds(&[&header[1..], first, second]));
}

#[test]
fn damaged_input_is_refused_or_gives_a_working_filter() {
    check_damage("BF", &bloom_of(bloom::Settings { capacity: 3, ..Default::default() }, 5));
    check_damage("CF", &cuckoo_of(16, 20));
}

//! Finds the search indexes that cover a key. The prefixes form a radix tree, so the cost does not grow with
//! the number of indexes.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use quorate_data::index_definition::{Definition, KeyType};
use quorate_data::value::Value;

/// The type of the indexes that can contain a value.
#[inline]
pub(in crate::state) fn key_type(value: &Value) -> Option<KeyType> {
    match value {
        Value::Hash(_) => Some(KeyType::Hash),
        Value::Json(_) => Some(KeyType::Json),
        _ => None,
    }
}

/// The bits of the first eight bytes in which all prefixes agree. One comparison excludes most other keys,
/// without a walk through the tree.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::state) struct CommonBits {
    mask: u64,
    bits: u64,
}

impl CommonBits {
    fn of_prefix(prefix: &[u8]) -> Self {
        let word = |bytes: &[u8]| bytes.iter().take(8).rfold(0, |word, byte| word << 8 | u64::from(*byte));
        Self { mask: word(&[0xff; 8][..prefix.len().min(8)]), bits: word(prefix) }
    }

    fn intersect(self, other: Self) -> Self {
        Self { mask: self.mask & other.mask & !(self.bits ^ other.bits), ..self }
    }

    /// False only if the key has none of the prefixes.
    #[inline(always)]
    pub(in crate::state) fn may_match(self, key: &[u8]) -> bool {
        key.first_chunk().is_none_or(|start| (u64::from_le_bytes(*start) ^ self.bits) & self.mask == 0)
    }
}

/// The indexes of one database, numbered from 0. The indexer and all logs of a node share it.
#[derive(Debug)]
pub struct Coverage {
    /// The root is first.
    nodes: Vec<PrefixNode>,
    indexes: Vec<CoveringIndex>,
    common_bits: Option<CommonBits>,
}

#[derive(Debug, Default)]
struct PrefixNode {
    /// The bytes that follow the byte of the edge to this node.
    label: Vec<u8>,
    /// The indexes with a prefix that ends here.
    indexes: Vec<usize>,
    /// The next byte, and the position of its node.
    edges: Vec<(u8, usize)>,
}

impl PrefixNode {
    fn child(&self, byte: u8) -> Option<usize> {
        self.edges.iter().find(|edge| edge.0 == byte).map(|edge| edge.1)
    }
}

#[derive(Debug)]
struct CoveringIndex {
    key_type: KeyType,
    changes: AtomicU64,
    document_bytes: AtomicUsize,
}

impl Coverage {
    /// Numbers the definitions in the given order.
    pub fn new<'a>(definitions: impl IntoIterator<Item = &'a Definition>) -> Self {
        let mut this = Self { nodes: vec![PrefixNode::default()], indexes: Vec::new(), common_bits: None };
        for (number, Definition { prefixes, key_type, .. }) in definitions.into_iter().enumerate() {
            let mut prefixes = Vec::from_iter(prefixes);
            // A key must match an index only once.
            prefixes.sort_unstable();
            prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
            prefixes.into_iter().for_each(|prefix| this.insert(prefix, number));
            this.indexes.push(CoveringIndex {
                key_type: *key_type,
                changes: 0.into(),
                document_bytes: 0.into(),
            });
        }
        this
    }

    fn insert(&mut self, mut prefix: &[u8], number: usize) {
        let bits = CommonBits::of_prefix(prefix);
        self.common_bits = Some(self.common_bits.map_or(bits, |common| common.intersect(bits)));
        let mut at = 0;
        while let Some((&byte, rest)) = prefix.split_first() {
            let end = self.nodes.len();
            at = self.nodes[at].child(byte).unwrap_or_else(|| {
                self.nodes[at].edges.push((byte, end));
                self.nodes.push(PrefixNode { label: rest.to_vec(), ..PrefixNode::default() });
                end
            });
            let node = &mut self.nodes[at];
            let common = node.label.iter().zip(rest).take_while(|(a, b)| a == b).count();
            if let Some(&next) = node.label.get(common) {
                let mut lower = std::mem::take(node);
                lower.label.drain(..=common);
                (node.label, node.edges) = (rest[..common].to_vec(), vec![(next, end)]);
                self.nodes.push(lower);
            }
            prefix = &rest[common..];
        }
        self.nodes[at].indexes.push(number);
    }

    pub(in crate::state) fn common_bits(&self) -> CommonBits {
        self.common_bits.unwrap_or_default()
    }

    /// The indexes that have a prefix of this key.
    pub fn of_key(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        let path = std::iter::successors(Some((&self.nodes[0], key)), |(node, rest)| {
            let (byte, rest) = rest.split_first()?;
            let child = &self.nodes[node.child(*byte)?];
            Some((child, rest.strip_prefix(&child.label[..])?))
        });
        path.flat_map(|(node, _)| node.indexes.iter().copied())
    }

    /// Those of them that have the type of this value.
    pub fn of_document(&self, key: &[u8], value: &Value) -> impl Iterator<Item = usize> {
        let key_type = key_type(value);
        self.of_key(key).filter(move |number| Some(self.indexes[*number].key_type) == key_type)
    }

    /// A counter that increases whenever a document of an index, or its TTL, changes in any log.
    #[must_use]
    pub fn changes(&self, number: usize) -> u64 {
        self.indexes[number].changes.load(Relaxed)
    }

    /// Counts a change. Returns false if no index covers the document.
    pub(in crate::state) fn count_change(&self, key: &[u8], value: &Value) -> bool {
        self.of_document(key, value).fold(false, |_, number| {
            self.indexes[number].changes.fetch_add(1, Relaxed);
            true
        })
    }

    /// Sets the average memory of an index for each document, which eviction expects to free.
    pub fn set_document_bytes(&self, number: usize, bytes: usize) {
        self.indexes[number].document_bytes.store(bytes, Relaxed);
    }

    /// The estimated memory of a document in all indexes.
    #[expect(clippy::disallowed_methods, reason = "the counts are local to the node (R204)")]
    pub(in crate::state) fn document_bytes(&self, key: &[u8], value: &Value) -> usize {
        // The average says little about a small document, or in an index that has shrunk.
        let most = 16 * (key.len() + value.memory_bytes());
        self.of_document(key, value)
            .map(|number| self.indexes[number].document_bytes.load(Relaxed).min(most))
            .sum()
    }
}

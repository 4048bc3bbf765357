//! The sources of the cached scripts, with their memory.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use crate::Sha;

/// The memory of a cached script without its text.
const SOURCE_BYTES: usize = 112;

#[derive(Clone, Debug)]
pub(crate) struct Source {
    pub(crate) code: Arc<[u8]>,
    /// Whether SCRIPT LOAD has loaded it, which exempts it from eviction.
    pub(crate) loaded: bool,
    pub(crate) names_search: bool,
}

/// The approximate memory of a cached script. It depends only on the contents, because apply limits it.
pub(crate) fn source_bytes(code: &[u8]) -> usize {
    SOURCE_BYTES + code.len()
}

/// The cached scripts, by SHA-1. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources {
    by_sha: Arc<BTreeMap<Sha, Source>>,
    /// The memory of the scripts from EVAL, and of those from SCRIPT LOAD.
    bytes: [usize; 2],
}

impl Sources {
    /// Adds a script that is not cached.
    pub(crate) fn insert(&mut self, sha: Sha, source: Source) {
        self.bytes[usize::from(source.loaded)] += source_bytes(&source.code);
        let old = Arc::make_mut(&mut self.by_sha).insert(sha, source);
        debug_assert!(old.is_none(), "a script is counted once");
    }

    pub(crate) fn remove(&mut self, sha: &Sha) -> Option<Source> {
        let source = Arc::make_mut(&mut self.by_sha).remove(sha)?;
        self.bytes[usize::from(source.loaded)] -= source_bytes(&source.code);
        Some(source)
    }

    pub(crate) fn set_loaded(&mut self, sha: Sha, loaded: bool) {
        if let Some(source) = self.remove(&sha) {
            self.insert(sha, Source { loaded, ..source });
        }
    }

    /// The memory of the scripts from SCRIPT LOAD, or of the others.
    pub(crate) fn bytes(&self, loaded: bool) -> usize {
        self.bytes[usize::from(loaded)]
    }

    /// Whether one is a clone of the other, and neither has changed since.
    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.by_sha, &other.by_sha)
    }
}

impl Deref for Sources {
    type Target = BTreeMap<Sha, Source>;

    fn deref(&self) -> &Self::Target {
        &self.by_sha
    }
}

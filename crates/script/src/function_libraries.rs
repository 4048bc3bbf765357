//! The function libraries of a keyspace, with an index from a function to its library.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::Deref;
use std::sync::Arc;

use crate::{FunctionInfo, Library};

/// The memory of a library without its texts and functions. Most of it is the first node of its map of
/// functions.
const LIBRARY_BYTES: usize = 1024;
/// The memory of a function in its library and in the index, without its texts.
const FUNCTION_BYTES: usize = 256;
/// The memory of one flag of a function.
const FLAG_BYTES: usize = 48;

/// The function libraries, by name. A clone takes constant time.
#[derive(Clone, Debug, Default)]
pub struct Libraries(Arc<Indexed>);

#[derive(Clone, Debug, Default)]
struct Indexed {
    by_name: BTreeMap<String, Library>,
    /// For each function name in lower case, the sorted names of the libraries that have it.
    by_function: BTreeMap<String, Vec<String>>,
    /// The number of libraries that name a search.
    searching: usize,
    bytes: usize,
}

/// The approximate memory of a library. It depends only on the contents, because apply limits it.
fn library_bytes(name: &str, library: &Library) -> usize {
    let of_function = |(function, info): (&String, &FunctionInfo)| {
        let texts = 2 * function.len() + name.len() + info.description.as_ref().map_or(0, String::len);
        FUNCTION_BYTES + texts + info.flags.len() * FLAG_BYTES
    };
    LIBRARY_BYTES + name.len() + library.code.len() + library.functions.iter().map(of_function).sum::<usize>()
}

impl Libraries {
    /// Adds a library, and returns the one that it replaces.
    pub fn insert(&mut self, name: String, library: Library) -> Option<Library> {
        let old = self.remove(&name);
        let all = Arc::make_mut(&mut self.0);

        for function in library.functions.keys() {
            let names = all.by_function.entry(function.to_ascii_lowercase()).or_default();
            if let Err(position) = names.binary_search(&name) {
                names.reserve_exact(1);
                names.insert(position, name.clone());
            }
        }
        all.searching += usize::from(library.names_search);
        all.bytes += library_bytes(&name, &library);
        all.by_name.insert(name, library);
        old
    }

    /// Removes a library and returns it.
    pub fn remove(&mut self, name: &str) -> Option<Library> {
        let all = Arc::make_mut(&mut self.0);
        let library = all.by_name.remove(name)?;

        for function in library.functions.keys() {
            if let btree_map::Entry::Occupied(mut names) =
                all.by_function.entry(function.to_ascii_lowercase())
            {
                names.get_mut().retain(|other| other != name);
                if names.get().is_empty() {
                    names.remove();
                }
            }
        }
        all.searching -= usize::from(library.names_search);
        all.bytes -= library_bytes(name, &library);
        Some(library)
    }

    /// The approximate memory of all libraries. It is the same on every replica.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.bytes
    }

    /// What [`Self::bytes`] would be with these libraries added or replaced.
    pub fn bytes_with<'a>(&self, new: impl IntoIterator<Item = (&'a String, &'a Library)>) -> usize {
        new.into_iter().fold(self.bytes(), |bytes, (name, library)| {
            bytes + library_bytes(name, library) - self.get(name).map_or(0, |old| library_bytes(name, old))
        })
    }

    /// Whether any library [names a search](crate::names_search).
    pub(crate) fn any_names_search(&self) -> bool {
        self.0.searching > 0
    }

    /// The libraries that have a function with this name in any case, in the order of their names.
    pub(crate) fn with_function<'a>(
        &'a self,
        function: &str,
    ) -> impl Iterator<Item = &'a Library> + Clone + use<'a> {
        self.names_with_function(function).iter().map(|name| &self.0.by_name[name])
    }

    /// The libraries that share the name of a function with `library`, in the order of their names.
    pub fn sharing_functions_with(&self, library: &Library) -> impl Iterator<Item = (&String, &Library)> {
        let names = library.functions.keys().flat_map(|function| self.names_with_function(function));
        BTreeSet::from_iter(names).into_iter().map(|name| (name, &self.0.by_name[name]))
    }

    fn names_with_function(&self, function: &str) -> &[String] {
        // Each FCALL looks its function up, and most names need no copy.
        let has_upper_case = function.bytes().any(|byte| byte.is_ascii_uppercase());
        let function =
            if has_upper_case { Cow::Owned(function.to_ascii_lowercase()) } else { function.into() };
        self.0.by_function.get(&*function).map_or(&[], Vec::as_slice)
    }
}

impl Deref for Libraries {
    type Target = BTreeMap<String, Library>;

    fn deref(&self) -> &Self::Target {
        &self.0.by_name
    }
}

impl<'a> IntoIterator for &'a Libraries {
    type Item = (&'a String, &'a Library);
    type IntoIter = btree_map::Iter<'a, String, Library>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.by_name.iter()
    }
}

//! The Redis modules whose commands are built in, and those that are absent. Clients detect features by
//! module.

use quorate_data::{error::CommandError, level::Behaviour};

use super::Group;

/// A module that MODULE LIST, HELLO and INFO report.
#[derive(Clone, Copy, Debug)]
pub struct Module {
    /// Its name in Redis.
    pub name: &'static str,
    /// The release whose commands it has: 20800 is 2.8.0.
    pub version: u32,
}

const JSON: Module = Module { name: "ReJSON", version: 20_800 };
const FILTERS: Module = Module { name: "bf", version: 20_800 };
const SEARCH: Module = Module { name: "search", version: 21_000 };

/// The modules of a cluster version.
#[must_use]
pub fn at(level: &Behaviour) -> &'static [Module] {
    if level.has_module_types { &[JSON, FILTERS, SEARCH] } else { &[] }
}

/// The lines of `INFO modules`.
#[must_use]
pub fn info(level: &Behaviour) -> String {
    let line = |Module { name, version }: &Module| {
        format!("module:name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]\r\n")
    };
    at(level).iter().map(line).collect()
}

impl Group {
    /// The module that has these commands in Redis.
    pub(crate) fn module(self) -> Option<&'static str> {
        match self {
            Self::Json => Some(JSON.name),
            Self::Bloom | Self::Cuckoo => Some(FILTERS.name),
            Self::Search => Some(SEARCH.name),
            _ => None,
        }
    }
}

/// Absent features of Redis 8, with their commands. A name that ends in a dot is a prefix.
const ABSENT: [(&str, &str); 6] = [
    ("time series", "ts."),
    ("count-min sketches", "cms."),
    ("Top-K", "topk."),
    ("t-digest", "tdigest."),
    (
        "vector sets",
        "vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim",
    ),
    (
        "arrays",
        "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset \
         arnext arop arring arscan arseek arset",
    ),
];
/// The absent commands of the search module, without `ft.`, after what their error adds.
const ABSENT_FROM_SEARCH: [(&str, &str); 5] = [
    (": use CONFIG with search-timeout, and give DIALECT in each query", "config"),
    (": use FT.DROPINDEX", "drop"),
    (": use the commands of hashes or JSON", "add del get mget safeadd"),
    (": use FT.SEARCH or FT.AGGREGATE with KNN", "hybrid"),
    (
        "",
        "aliaslist debug dictadd dictdel dictdump explain explaincli profile spellcheck sugadd sugdel sugget \
         suglen synadd syndump synupdate",
    ),
];
/// No module has a command with a longer name.
const NAME_BYTES_MAX: usize = 32;

/// The error that a client gets for a command of an absent feature. If the whole module is absent, it begins
/// like that of any unknown command, which libraries test for.
#[must_use]
pub fn absent_feature(name: &[u8]) -> Option<CommandError> {
    let name = str::from_utf8(Some(name).filter(|name| name.len() <= NAME_BYTES_MAX)?).ok()?;
    let start = name.split_inclusive('.').next()?;
    let lists = |names: &str, name: &str| names.split(' ').any(|known| known.eq_ignore_ascii_case(name));
    if start.eq_ignore_ascii_case("ft.") {
        let (advice, _) = ABSENT_FROM_SEARCH.iter().find(|(_, names)| lists(names, &name[start.len()..]))?;
        return Some(CommandError::new(format!(
            "ERR {} is not supported{advice}",
            name.to_ascii_uppercase()
        )));
    }
    let (feature, _) = ABSENT.iter().find(|(_, names)| lists(names, start))?;
    Some(CommandError::new(format!("ERR unknown command '{name}': Quorate does not implement {feature}")))
}

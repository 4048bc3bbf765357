//! Translates the writes of Bloom and cuckoo filters.
//!
//! The same items give the same bytes in Redis, if the filters have the same settings. A replica may have
//! other defaults, so a new filter is reserved with all its settings.

use quorate_data::value::Value;

use super::documents::slices;
use super::translate::KeyWriter;
use crate::command::FilterForm;
use crate::state::observers::psync_journal::OldKey;

impl KeyWriter<'_> {
    /// Writes a command that has created or changed `filter`.
    pub(super) fn filter(&mut self, form: FilterForm, args: &[&[u8]], before: &OldKey, filter: &Value) {
        if !before.existed {
            let (name, settings) = reservation(filter);
            self.line(name, &Vec::from_iter(settings.split(' ').map(str::as_bytes)));
        }
        if let Some(line) = without_settings(form, args) {
            self.journal.line(self.db, &slices(&line));
        }
    }
}

/// The command that creates an empty filter with the same settings, and its arguments after the key.
fn reservation(filter: &Value) -> (&'static str, String) {
    match filter {
        Value::Bloom(filter) => {
            let settings = filter.settings();
            let growth = match settings.expansion {
                0 => "NONSCALING".to_owned(),
                expansion => format!("EXPANSION {expansion}"),
            };
            ("BF.RESERVE", format!("{:?} {} {growth}", settings.error, settings.capacity))
        }
        Value::Cuckoo(filter) => {
            let header = filter.header();
            let capacity = header.buckets * u64::from(header.bucket_size);
            let options = format!(
                "BUCKETSIZE {} MAXITERATIONS {} EXPANSION {}",
                header.bucket_size, header.iterations_max, header.expansion
            );
            ("CF.RESERVE", format!("{capacity} {options}"))
        }
        _ => unreachable!("a command on filters leaves a filter"),
    }
}

/// A valid command without the settings for a new filter, which Redis checks against its own limits. `None`
/// if nothing remains.
pub(super) fn without_settings(form: FilterForm, args: &[&[u8]]) -> Option<Vec<Vec<u8>>> {
    let rest = match form {
        FilterForm::Reserve => return None,
        // The values of options are numbers, so the first ITEMS is the keyword.
        FilterForm::Insert => (2..args.len()).find(|at| args[*at].eq_ignore_ascii_case(b"items"))?,
        FilterForm::Add | FilterForm::Compact => 2,
    };
    Some(args[..2].iter().chain(&args[rest..]).map(|word| word.to_vec()).collect())
}

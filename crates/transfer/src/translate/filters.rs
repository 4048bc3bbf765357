//! Finds the filters of an AOF that depend on the defaults of the source, which its configuration can change.
//!
//! Other settings give other false positives. A filter then skips or deletes other items, and can have false
//! negatives.

use quorate_resp::Value;

use super::{Destination, Uncertain, is};

const DEFAULT_SIZE: &str =
    "the AOF creates this filter with the default capacity or error rate, which the source may have changed";
const ITEM_REFUSED: &str = "this filter has default settings, which the source may have changed, and it has \
     not added or not found an item";

const HIGH_ERROR_RATE: &str =
    "the AOF creates this filter with an error rate above 0.25, which only some releases of RedisBloom lower";

/// Quorate lowers a higher error rate to this one.
const ERROR_RATE_MAX: f64 = 0.25;

/// The kind of a filter.
#[derive(Clone, Copy)]
pub(super) enum Family {
    Bloom,
    Cuckoo,
}

impl Family {
    /// Checks a BF.RESERVE or a CF.RESERVE.
    pub(super) fn check_reservation(self, args: &[&[u8]], to: &mut impl Destination) {
        self.check_error_rate(args[1], args.get(2).copied(), to);
        if let Some(keys) = to.uncertain().filter(|_| !self.states_growth(&args[2..])) {
            keys.with_defaults.insert(args[1].to_vec());
        }
    }

    /// Checks a command that adds items, and may create the filter. `rest` has its options and items, if it
    /// can have options.
    pub(super) fn check_creation(
        self,
        key: &[u8],
        rest: &[&[u8]],
        to: &mut impl Destination,
    ) -> anyhow::Result<()> {
        if to.uncertain().is_none() || to.query(&[b"EXISTS", key])?.as_int() != Some(0) {
            return Ok(());
        }

        let options = rest.split(|word| is(word, "items")).next().unwrap_or_default();
        let error_rate = options.iter().skip_while(|word| !is(word, "error")).nth(1);
        self.check_error_rate(key, error_rate.copied(), to);

        let states_size = match self {
            Self::Bloom => has(options, "capacity") && has(options, "error"),
            Self::Cuckoo => has(options, "capacity"),
        };
        match to.uncertain() {
            Some(keys) if !states_size => keys.add(key, DEFAULT_SIZE),
            Some(keys) if !self.states_growth(options) => _ = keys.with_defaults.insert(key.to_vec()),
            _ => {}
        }
        Ok(())
    }

    fn check_error_rate(self, key: &[u8], rate: Option<&[u8]>, to: &mut impl Destination) {
        let rate = rate.and_then(|text| std::str::from_utf8(text).ok()?.parse::<f64>().ok());
        let is_high = matches!(self, Self::Bloom) && rate.is_some_and(|rate| rate > ERROR_RATE_MAX);
        if let Some(keys) = to.uncertain().filter(|_| is_high) {
            keys.add(key, HIGH_ERROR_RATE);
        }
    }

    /// Whether the options have all settings beside the capacity and the error rate.
    fn states_growth(self, options: &[&[u8]]) -> bool {
        match self {
            Self::Bloom => has(options, "expansion") || has(options, "nonscaling"),
            Self::Cuckoo => {
                ["bucketsize", "maxiterations", "expansion"].iter().all(|name| has(options, name))
            }
        }
    }
}

impl Uncertain {
    /// Checks the reply to a command of a module. The source may have added the item that a cuckoo filter has
    /// skipped here.
    pub(crate) fn check_reply(&mut self, args: &[&[u8]], reply: &Value) {
        let is_cuckoo = args[0].get(..3).is_some_and(|prefix| is(prefix, "cf."));
        let items = reply.as_array().unwrap_or(std::slice::from_ref(reply));
        let is_refused = items.iter().any(|item| item.as_int().is_some_and(|result| result < 1));
        if is_cuckoo && is_refused && self.with_defaults.contains(args[1]) {
            self.add(args[1], ITEM_REFUSED);
        }
    }
}

fn has(options: &[&[u8]], name: &str) -> bool {
    options.iter().any(|word| is(word, name))
}

//! Random changes of filters, compared with plain models.

use std::collections::BTreeSet;
use std::f64::consts::LN_2;

use quorate_data::random::Random;
use quorate_data::types::bloom::{self, Bloom, ItemHash};
use quorate_data::types::cuckoo::{self, Cuckoo, CuckooHeader, Item};
use quorate_data::types::filter::Budget;

use super::formats::{check_copies, chunks};

struct Layer {
    capacity: u64,
    error: f64,
    items: u64,
    ones: BTreeSet<u64>,
}

impl Layer {
    fn new(capacity: u64, error: f64) -> Self {
        Self { capacity, error, items: 0, ones: BTreeSet::new() }
    }

    fn bits_of(&self, ItemHash { a, b }: ItemHash) -> BTreeSet<u64> {
        let probes = -self.error.log2();
        let bits = ((self.capacity as f64 * probes / LN_2) as u64).next_multiple_of(64);
        (0..probes.ceil() as u64).map(|n| a.wrapping_add(b.wrapping_mul(n)) % bits).collect()
    }
}

#[test]
pub(crate) fn a_bloom_filter_equals_plain_bits() {
    for seed in 0..16 {
        let mut random = Random::new(seed);
        let capacity = 5 + random.below(if seed < 12 { 40 } else { 9000 });
        let (error, expansion) = ([0.2, 0.01, 1e-6][seed as usize % 3], seed % 4);
        let settings = bloom::Settings { capacity, error, expansion: expansion as u32 };
        let mut filter = Bloom::new(settings).unwrap();
        let mut model = vec![Layer::new(capacity, if expansion == 0 { error } else { error / 2.0 })];
        for _ in 0..200 {
            let (hash, before) = (ItemHash::of(&random.below(300).to_le_bytes()), filter.clone());
            let is_new = !model.iter().any(|layer| layer.bits_of(hash).is_subset(&layer.ones));
            let last = model.last().unwrap();
            let needs_layer = is_new && last.items >= last.capacity;
            if needs_layer && expansion == 0 {
                assert_eq!(filter.add(hash), Err(bloom::FULL));
                filter.force(hash);
            } else {
                assert_eq!(filter.add(hash), Ok(is_new), "seed {seed}");
                model.extend(needs_layer.then_some(Layer::new(last.capacity * expansion, last.error / 2.0)));
            }
            if let Some(last) = model.last_mut().filter(|_| is_new) {
                last.ones.extend(last.bits_of(hash));
                last.items += 1;
            }
            assert!(filter.contains(hash) && before.contains(hash) != is_new, "seed {seed}");
        }
        assert_eq!((filter.settings(), filter.layer_count()), (settings, model.len()));
        for ((_, bytes), layer) in chunks(&filter)[1..].iter().zip(model) {
            let ones =
                (0..bytes.len() as u64 * 8).filter(|bit| bytes[*bit as usize / 8] >> (bit % 8) & 1 == 1);
            assert!(ones.eq(layer.ones), "seed {seed}");
        }
        check_copies("BF", &filter);
    }
}

#[test]
pub(crate) fn a_cuckoo_filter_keeps_every_item() {
    let (mut refusals, mut freed_layers) = (0, 0);
    for seed in 0..24 {
        let (mut random, budget) = (Random::new(seed), &mut Budget::new(0));
        let settings = cuckoo::Settings {
            capacity: 10 + random.below(60) as u32,
            bucket_size: 1 + random.below(5) as u8,
            iterations_max: 1 + random.below(30) as u16,
            expansion: seed as u16 % 4,
        };
        let (mut filter, mut model) =
            (Cuckoo::zeroed(CuckooHeader::new(settings), budget).unwrap(), Vec::new());
        for step in 1..=1200 {
            let before = filter.clone();
            // The filter grows, shrinks, and grows again.
            if model.is_empty() || random.below(10) < [8, 2, 8][step / 401] {
                let item = Item::of(&random.below(1000).to_le_bytes());
                if let Some(insertion) = filter.plan(item, budget).unwrap() {
                    filter.insert(insertion);
                    model.push(item);
                } else {
                    assert_eq!(settings.expansion, 0);
                    refusals += 1;
                }
            } else if random.below(30) == 0 {
                assert_eq!(filter.compact(budget), chunks(&filter) != chunks(&before), "seed {seed}");
            } else {
                let item = model.swap_remove(random.below(model.len() as u64) as usize);
                filter.delete(filter.find(item, budget).expect("no false negative"), budget);
            }
            freed_layers += before.layer_count().saturating_sub(filter.layer_count());
            if step % 100 == 0 {
                assert!(model.iter().all(|item| filter.count(*item) > 0), "seed {seed}");
                let slots = chunks(&filter).into_iter().skip(1).flat_map(|(_, bytes)| bytes);
                let counts = [slots.filter(|slot| *slot != 0).count(), filter.header().items as usize];
                assert_eq!(counts, [model.len(); 2], "seed {seed}");
            }
        }
        check_copies("CF", &filter);
    }
    assert!(refusals > 0 && freed_layers > 0);
}

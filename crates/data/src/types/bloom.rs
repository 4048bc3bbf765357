//! Scalable Bloom filters (Almeida et al., 2007), with the same bits as in Redis.
//!
//! An item that no layer contains goes into the newest. Each layer has half the error rate of the one before,
//! so the sum of the rates stays below the requested one.

use quorate_inject::{Bug, is_injected};
use quorate_memory::{Footprint, Mover, Visitor, footprint};

use super::filter::{Budget, Filter, Header, LAYERS_MAX, put_numbers, take_numbers};
use super::murmur::murmur64a;
use super::pages::Pages;
use crate::error::CommandError;
use crate::value::Value;

#[expect(clippy::approx_constant, reason = "the sizes of layers depend on Redis's rounding")]
const LN_2: f64 = 0.693_147_180_559_945;
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;
const SEED: u64 = 0xc6a4_a793_5bd1_e995;

/// The two values of the header's options. Other values stand for the hashing of older versions of Redis's
/// module.
const SCALING: u32 = 5;
const NON_SCALING: u32 = 13;
/// The widths of the numbers in an encoded header, and in each of its layers.
const HEADER_WIDTHS: [usize; 4] = [8, 4, 4, 4];
const LAYER_WIDTHS: [usize; 8] = [8, 8, 8, 8, 8, 4, 8, 1];

/// The error for a new item in a full filter that does not grow.
pub const FULL: CommandError = CommandError::fixed("ERR non scaling filter is full");
const CANNOT_GROW: CommandError = CommandError::fixed("ERR filter is full and cannot add another sub-filter");

/// A Bloom filter.
pub type Bloom = Filter<BloomHeader>;

/// The two hashes from which all bits of an item follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ItemHash {
    /// The first bit.
    pub a: u64,
    /// The distance to each further bit.
    pub b: u64,
}

impl ItemHash {
    /// Hashes an item.
    #[must_use]
    pub fn of(item: &[u8]) -> Self {
        let a = murmur64a(item, SEED);
        Self { a, b: murmur64a(item, a) }
    }
}

/// The parameters of a new filter.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Settings {
    /// The number of items in the first layer.
    pub capacity: u64,
    /// The rate of false positives.
    pub error: f64,
    /// The factor between the capacities of successive layers. With 0 the filter does not grow.
    pub expansion: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self { capacity: 100, error: 0.01, expansion: 2 }
    }
}

/// The parameters and counters of a Bloom filter.
#[derive(Clone, Debug)]
pub struct BloomHeader {
    pub(crate) options: u32,
    /// Stored but unused if the filter does not grow.
    pub(crate) expansion: u32,
    pub(crate) layers: Vec<Layer>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Layer {
    pub(crate) capacity: u64,
    pub(crate) error: f64,
    pub(crate) probes: u32,
    pub(crate) bits_per_item: f64,
    pub(crate) bits: u64,
    pub(crate) items: u64,
}

/// A planned insertion. It is valid until the filter changes.
#[derive(Debug)]
pub struct Insertion {
    hash: ItemHash,
    new_layer: Option<Layer>,
}

impl Layer {
    /// `None` if a parameter is out of range. The smallest error rate needs 1,074 probes.
    fn new(capacity: u64, error: f64) -> Option<Self> {
        let bits_per_item = bits_per_item(error);
        let bits = ((capacity as f64 * bits_per_item) as u64).clamp(1, 1 << 63).next_multiple_of(64);
        let layer = Self { capacity, error, probes: probes(bits_per_item), bits_per_item, bits, items: 0 };
        (capacity > 0 && error > 0.0 && error < 1.0).then_some(layer)
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let [size, bits, items, error, bits_per_item, stated_probes, capacity, 0] =
            take_numbers(bytes, LAYER_WIDTHS)?
        else {
            return None;
        };
        let (expected, bits_per_item) =
            (Self::new(capacity, f64::from_bits(error))?, f64::from_bits(bits_per_item));
        // The logarithm of another server may differ in its last digit.
        let is_valid = (bits_per_item / expected.bits_per_item - 1.0).abs() < 1e-9
            && stated_probes == u64::from(probes(bits_per_item))
            && bits.abs_diff(expected.bits) <= 64
            && size > 0
            && size.checked_mul(8) == Some(bits);
        is_valid.then_some(Self { probes: stated_probes as u32, bits_per_item, bits, items, ..expected })
    }

    fn size(&self) -> usize {
        (self.bits / 8) as usize
    }

    /// The bits of an item, each as the offset of its byte and a mask.
    fn bits_of(&self, hash: ItemHash) -> impl Iterator<Item = (usize, u8)> {
        (0..u64::from(self.probes)).map(move |probe| {
            let bit = hash.a.wrapping_add(probe.wrapping_mul(hash.b)) % self.bits;
            ((bit / 8) as usize, 1 << (bit % 8))
        })
    }
}

fn bits_per_item(error: f64) -> f64 {
    -libm::log(error) / LN_2_SQUARED
}

fn probes(bits_per_item: f64) -> u32 {
    (LN_2 * bits_per_item).ceil() as u32
}

impl BloomHeader {
    /// The header of an empty filter. Fails if a setting is out of range.
    pub fn new(settings: Settings) -> Result<Self, CommandError> {
        let (options, expansion, error) = match settings.expansion {
            0 => (NON_SCALING, Settings::default().expansion, settings.error),
            expansion => (SCALING, expansion, settings.error / 2.0),
        };
        let layer =
            Layer::new(settings.capacity, error).ok_or(CommandError::fixed("ERR could not create filter"))?;
        Ok(Self { options, expansion, layers: vec![layer] })
    }

    /// The number of items that were new when they were added.
    #[must_use]
    pub fn items(&self) -> u64 {
        self.layers.iter().map(|layer| layer.items).fold(0, u64::saturating_add)
    }

    /// The total capacity of the layers.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.layers.iter().map(|layer| layer.capacity).fold(0, u64::saturating_add)
    }
}

impl Bloom {
    /// An empty filter. Fails if a setting is out of range, or the filter is too large.
    pub fn new(settings: Settings) -> Result<Self, CommandError> {
        Self::zeroed(BloomHeader::new(settings)?, &mut Budget::new(0))
    }

    /// The settings with which the filter was created.
    #[must_use]
    pub fn settings(&self) -> Settings {
        let Layer { capacity, error, .. } = self.header.layers[0];
        match self.header.options {
            SCALING => Settings { capacity, error: error * 2.0, expansion: self.header.expansion },
            _ => Settings { capacity, error, expansion: 0 },
        }
    }

    /// A copy without what may differ between equal filters of two servers: the last digit of a logarithm,
    /// and an unused expansion.
    #[must_use]
    pub fn normalized(&self) -> Self {
        let mut copy = self.clone();
        if copy.header.options == NON_SCALING {
            copy.header.expansion = Settings::default().expansion;
        }
        for layer in &mut copy.header.layers {
            layer.bits_per_item = bits_per_item(layer.error);
        }
        copy
    }

    /// Whether the item may have been added.
    #[must_use]
    pub fn contains(&self, hash: ItemHash) -> bool {
        self.lookup(hash, &mut Budget::new(1))
    }

    /// Like [`Self::contains`], and charges the work.
    pub fn lookup(&self, hash: ItemHash, budget: &mut Budget) -> bool {
        let searched = if is_injected(Bug::OlderBloomLayersIgnored) { 1 } else { LAYERS_MAX };
        self.header.layers.iter().zip(&self.layers).rev().take(searched).any(|(layer, pages)| {
            layer.bits_of(hash).all(|(offset, mask)| {
                budget.spend(1);
                pages.get(offset) & mask != 0
            })
        })
    }

    /// Plans to add an item. `None` if the filter contains it. Fails if the filter is full and cannot grow.
    pub fn plan(&self, hash: ItemHash, budget: &mut Budget) -> Result<Option<Insertion>, CommandError> {
        if self.lookup(hash, budget) {
            return Ok(None);
        }
        let newest = &self.header.layers[self.layers.len() - 1];
        budget.spend(newest.probes as usize);
        if newest.items < newest.capacity {
            return Ok(Some(Insertion { hash, new_layer: None }));
        }
        if self.header.options == NON_SCALING {
            return Err(FULL);
        }
        let layer =
            Layer::new(newest.capacity.saturating_mul(self.header.expansion.into()), newest.error / 2.0);
        let layer = layer.filter(|_| self.layers.len() < LAYERS_MAX).ok_or(CANNOT_GROW)?;
        budget.check_size(&[self.byte_len(), layer.size()])?;
        budget.count_allocation(layer.size());
        Ok(Some(Insertion { hash, new_layer: Some(layer) }))
    }

    /// Adds an item as planned.
    pub fn insert(&mut self, Insertion { hash, new_layer }: Insertion) {
        if let Some(layer) = new_layer {
            self.layers.push(Pages::zeroed(layer.size()));
            self.header.layers.push(layer);
        }
        let newest = self.layers.len() - 1;
        let (layer, pages) = (&mut self.header.layers[newest], &mut self.layers[newest]);
        layer.items = layer.items.saturating_add(1);
        for (offset, mask) in layer.bits_of(hash) {
            let byte = pages.get(offset);
            if byte & mask == 0 {
                pages.set(offset, byte | mask);
            }
        }
    }

    /// Adds an item, and returns whether it is new. Fails, and changes nothing, if the filter is full and
    /// cannot grow.
    pub fn add(&mut self, hash: ItemHash) -> Result<bool, CommandError> {
        let Some(insertion) = self.plan(hash, &mut Budget::new(1))? else { return Ok(false) };
        self.insert(insertion);
        Ok(true)
    }

    /// Adds an item even to a filter that is full and cannot grow, which raises its rate of false positives.
    pub fn force(&mut self, hash: ItemHash) {
        if self.add(hash).is_err() {
            self.insert(Insertion { hash, new_layer: None });
        }
    }
}

impl Header for BloomHeader {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let numbers = [self.items(), self.layers.len() as u64, self.options.into(), self.expansion.into()];
        put_numbers(&mut out, HEADER_WIDTHS, numbers);
        for &Layer { capacity, error, probes, bits_per_item, bits, items } in &self.layers {
            let numbers =
                [bits / 8, bits, items, error.to_bits(), bits_per_item.to_bits(), probes.into(), capacity, 0];
            put_numbers(&mut out, LAYER_WIDTHS, numbers);
        }
        out
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let [items, count, options, expansion] = take_numbers(&mut bytes, HEADER_WIDTHS)?;
        let (options, expansion) = (options as u32, expansion as u32);
        if !matches!(
            (options, expansion, count as usize),
            (SCALING, 1.., 1..=LAYERS_MAX) | (NON_SCALING, _, 1)
        ) {
            return None;
        }
        let mut layers: Vec<_> = (0..count).map(|_| Layer::decode(&mut bytes)).collect::<Option<_>>()?;
        layers.shrink_to_fit();
        Some(Self { options, expansion, layers }).filter(|header| bytes.is_empty() && header.items() == items)
    }

    fn layer_sizes(&self) -> Vec<usize> {
        self.layers.iter().map(Layer::size).collect()
    }

    fn wrap(filter: Bloom) -> Value {
        Value::Bloom(Box::new(filter))
    }

    fn filter(value: &Value) -> Result<&Bloom, CommandError> {
        value.as_bloom()
    }

    fn filter_mut(value: &mut Value) -> Result<&mut Bloom, CommandError> {
        value.as_bloom_mut()
    }
}

footprint!(BloomHeader: layers; options, expansion);

impl Footprint for Layer {
    fn visit<'a>(&'a self, _: &mut Visitor<'a>) {}

    fn relocate(&mut self, _: &mut Mover) {}
}

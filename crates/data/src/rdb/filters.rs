//! The module items of Bloom and cuckoo filters.

use super::module::{put_bytes_header, put_double, put_unsigned, take_bytes, take_double, take_unsigned};
use super::reader::Reader;
use crate::types::bloom::{Bloom, BloomHeader, Layer};
use crate::types::cuckoo::{Cuckoo, CuckooHeader};
use crate::types::filter::{FILTER_BYTES_MAX, LAYERS_MAX};
use crate::types::pages::Pages;

/// The encoding version of both types.
const VERSION: u16 = 4;

pub(super) fn put_bloom(out: &mut Vec<u8>, filter: &Bloom) {
    let header = &filter.header;
    reserve(out, &filter.layers);
    put_numbers(
        out,
        &[header.items(), header.layers.len() as u64, header.options.into(), header.expansion.into()],
    );
    for (layer, pages) in header.layers.iter().zip(&filter.layers) {
        put_unsigned(out, layer.capacity);
        put_double(out, layer.error);
        put_unsigned(out, layer.probes.into());
        put_double(out, layer.bits_per_item);
        put_numbers(out, &[layer.bits, 0]);
        put_layer(out, pages);
        put_unsigned(out, layer.items);
    }
}

pub(super) fn take_bloom(reader: &mut Reader<'_>, version: u16) -> Option<Bloom> {
    if version != VERSION {
        return None;
    }
    let (items, count) = (take_unsigned(reader)?, take_layer_count(reader)?);
    let mut header = BloomHeader { options: take(reader)?, expansion: take(reader)?, layers: Vec::new() };
    let (mut layers, mut bytes_left) = (Vec::with_capacity(count), FILTER_BYTES_MAX);
    for _ in 0..count {
        let (capacity, error) = (take(reader)?, take_double(reader)?);
        let (probes, bits_per_item) = (take(reader)?, take_double(reader)?);
        let (bits, 0) = (take_unsigned(reader)?, take_unsigned(reader)?) else { return None };
        layers.push(take_layer(reader, bits / 8, &mut bytes_left)?);
        header.layers.push(Layer { capacity, error, probes, bits_per_item, bits, items: take(reader)? });
    }
    Bloom::from_parts(&header, layers).filter(|_| header.items() == items)
}

pub(super) fn put_cuckoo(out: &mut Vec<u8>, filter: &Cuckoo) {
    let header = &filter.header;
    reserve(out, &filter.layers);
    put_numbers(out, &[header.layers as u64, header.buckets, header.items, header.deletions]);
    put_numbers(out, &[header.bucket_size.into(), header.iterations_max.into(), header.expansion.into()]);
    for (layer, pages) in filter.layers.iter().enumerate() {
        put_unsigned(out, header.buckets_in(layer));
        put_layer(out, pages);
    }
}

pub(super) fn take_cuckoo(reader: &mut Reader<'_>, version: u16) -> Option<Cuckoo> {
    if version != VERSION {
        return None;
    }
    let header = CuckooHeader {
        layers: take_layer_count(reader)?,
        buckets: take(reader)?,
        items: take(reader)?,
        deletions: take(reader)?,
        bucket_size: take(reader)?,
        iterations_max: take(reader)?,
        expansion: take(reader)?,
    };
    let (mut layers, mut bytes_left) = (Vec::with_capacity(header.layers), FILTER_BYTES_MAX);
    for _ in 0..header.layers {
        let size = take_unsigned(reader)?.checked_mul(header.bucket_size.into())?;
        layers.push(take_layer(reader, size, &mut bytes_left)?);
    }
    Cuckoo::from_parts(&header, layers)
}

/// Makes room for the whole payload. Otherwise the numbers after a large layer would double the buffer.
fn reserve(out: &mut Vec<u8>, layers: &[Pages]) {
    const NUMBERS_BYTES_MAX: usize = 160;
    out.reserve(layers.iter().map(|pages| pages.len() + NUMBERS_BYTES_MAX).sum());
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|number| put_unsigned(out, *number));
}

fn put_layer(out: &mut Vec<u8>, pages: &Pages) {
    put_bytes_header(out, pages.len());
    let start = out.len();
    out.resize(start + pages.len(), 0);
    pages.read(0, &mut out[start..]);
}

fn take<T: TryFrom<u64>>(reader: &mut Reader<'_>) -> Option<T> {
    take_unsigned(reader)?.try_into().ok()
}

fn take_layer_count(reader: &mut Reader<'_>) -> Option<usize> {
    take(reader).filter(|count| *count <= LAYERS_MAX)
}

fn take_layer(reader: &mut Reader<'_>, size: u64, bytes_left: &mut usize) -> Option<Pages> {
    let size = usize::try_from(size).ok().filter(|size| *size > 0)?;
    *bytes_left = bytes_left.checked_sub(size)?;
    take_bytes(reader).filter(|bytes| bytes.len() == size).map(|bytes| Pages::from_bytes(&bytes))
}

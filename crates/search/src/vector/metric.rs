//! Distances. The number of lanes and the order of summation are fixed, and no multiplication is fused with
//! an addition, so that nodes with different CPUs rank documents alike.

use std::array::from_fn;
use std::ops::{Add, Mul, Sub};

use wide::{f32x4, f64x2};

use quorate_data::index_definition::{ElementType, Metric, VectorOptions};

use super::Vector;

/// A borrowed vector.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) squared_norm: f64,
}

/// The distance between two vectors of a field. It is never NaN. The cosine distance of a zero vector is 1.
#[must_use]
pub fn distance(options: &VectorOptions, a: &Vector, b: &Vector) -> f64 {
    between(options, a.view(), b.view())
}

#[inline]
pub(super) fn between(options: &VectorOptions, a: View<'_>, b: View<'_>) -> f64 {
    let distance = match options.metric {
        Metric::L2 => sum::<true>(options.element, a.bytes, b.bytes),
        Metric::InnerProduct => 1.0 - dot(options.element, a.bytes, b.bytes),
        Metric::Cosine => {
            // With a single root, the distance between equal vectors is exactly 0.
            let product = a.squared_norm * b.squared_norm;
            let norms = if product.is_normal() {
                product.sqrt()
            } else {
                a.squared_norm.sqrt() * b.squared_norm.sqrt()
            };
            let cosine = dot(options.element, a.bytes, b.bytes) / norms;
            if cosine.is_finite() { 1.0 - cosine.clamp(-1.0, 1.0) } else { 1.0 }
        }
    };
    match distance as f32 {
        single if single.is_normal() && options.element != ElementType::Float64 => single.into(),
        single if single.is_nan() => f64::INFINITY,
        _ => distance,
    }
}

pub(super) fn dot(element: ElementType, a: &[u8], b: &[u8]) -> f64 {
    sum::<false>(element, a, b)
}

/// Converts each element of a vector.
pub(super) fn convert(element: ElementType, bytes: &[u8], to: impl Fn(f64) -> f32) -> Box<[f32]> {
    match element {
        ElementType::Float64 => bytes.as_chunks().0.iter().map(|&x| to(f64::from_le_bytes(x))).collect(),
        ElementType::Float32 => {
            bytes.as_chunks().0.iter().map(|&x| to(f32::from_le_bytes(x).into())).collect()
        }
        ElementType::Float16 => bytes.as_chunks().0.iter().map(|&x| to(float16(x).into())).collect(),
        ElementType::BFloat16 => bytes.as_chunks().0.iter().map(|&x| to(bfloat16(x).into())).collect(),
        ElementType::Int8 => bytes.iter().map(|&x| to((x as i8).into())).collect(),
        ElementType::Uint8 => bytes.iter().map(|&x| to(x.into())).collect(),
    }
}

/// Decodes a finite number. Unlike the conversion in `half`, this has no branches, so it is vectorized.
#[inline(always)]
fn float16(bytes: [u8; 2]) -> f32 {
    /// 2 to the power of the difference between the exponent biases.
    const SCALE: f32 = (1_u128 << (127 - 15)) as f32;
    let bits = u32::from(u16::from_le_bytes(bytes));
    f32::from_bits(((bits & 0x8000) << 16) | ((bits & 0x7fff) << 13)) * SCALE
}

#[inline(always)]
fn bfloat16(bytes: [u8; 2]) -> f32 {
    f32::from_bits(u32::from(u16::from_le_bytes(bytes)) << 16)
}

/// The sum of the squared differences if `L2`, and otherwise of the products.
fn sum<const L2: bool>(element: ElementType, a: &[u8], b: &[u8]) -> f64 {
    match element {
        ElementType::Float64 => sum_double::<L2, 8>(a, b, f64::from_le_bytes),
        ElementType::Float32 => sum_single::<L2, 4>(a, b, f32::from_le_bytes),
        ElementType::Float16 => sum_single::<L2, 2>(a, b, float16),
        ElementType::BFloat16 => sum_single::<L2, 2>(a, b, bfloat16),
        ElementType::Int8 => sum_integers::<L2>(a, b, |x| (x as i8).into()),
        ElementType::Uint8 => sum_integers::<L2>(a, b, i32::from),
    }
}

#[inline(always)]
fn term<const L2: bool, T: Copy + Sub<Output = T> + Mul<Output = T>>(a: T, b: T) -> T {
    if L2 { (a - b) * (a - b) } else { a * b }
}

/// Sums in single precision, unless that overflows or underflows.
fn sum_single<const L2: bool, const BYTES: usize>(
    a: &[u8],
    b: &[u8],
    decode: impl Fn([u8; BYTES]) -> f32,
) -> f64 {
    let load = |x: &[[u8; BYTES]; 4]| f32x4::from_array(from_fn(|lane| decode(x[lane])));
    let [w, x, y, z] = sum_lanes::<L2, _, _, _>(a, b, load).to_array();
    let sum = (w + y) + (x + z);
    if sum.is_normal() { sum.into() } else { sum_double::<L2, BYTES>(a, b, |x| decode(x).into()) }
}

#[inline(never)]
fn sum_double<const L2: bool, const BYTES: usize>(
    a: &[u8],
    b: &[u8],
    decode: impl Fn([u8; BYTES]) -> f64,
) -> f64 {
    let [x, y] =
        sum_lanes::<L2, _, _, _>(a, b, |&[x, y]| f64x2::from_array([decode(x), decode(y)])).to_array();
    x + y
}

/// Keeps four sums, so that an addition need not wait for the previous one.
#[inline(always)]
fn sum_lanes<const L2: bool, const BYTES: usize, const LANES: usize, T>(
    a: &[u8],
    b: &[u8],
    load: impl Fn(&[[u8; BYTES]; LANES]) -> T,
) -> T
where
    T: Copy + Default + Add<Output = T> + Sub<Output = T> + Mul<Output = T>,
{
    let ((a, a_end), (b, b_end)) = (a.as_chunks().0.as_chunks(), b.as_chunks().0.as_chunks());
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<4>(), b.as_chunks::<4>());
    let [mut w, mut x, mut y, mut z] = [T::default(); 4];
    for (a, b) in a.iter().zip(b) {
        w = w + term::<L2, T>(load(&a[0]), load(&b[0]));
        x = x + term::<L2, T>(load(&a[1]), load(&b[1]));
        y = y + term::<L2, T>(load(&a[2]), load(&b[2]));
        z = z + term::<L2, T>(load(&a[3]), load(&b[3]));
    }
    for (a, b) in a_rest.iter().zip(b_rest) {
        w = w + term::<L2, T>(load(a), load(b));
    }
    if !a_end.is_empty() {
        let padded =
            |end: &[[u8; BYTES]]| load(&from_fn(|lane| end.get(lane).copied().unwrap_or([0; BYTES])));
        x = x + term::<L2, T>(padded(a_end), padded(b_end));
    }
    (w + x) + (y + z)
}

/// The sum is exact: 32,768 dimensions times 255² fit in 31 bits.
fn sum_integers<const L2: bool>(a: &[u8], b: &[u8], decode: impl Fn(u8) -> i32) -> f64 {
    a.iter().zip(b).map(|(&a, &b)| term::<L2, i32>(decode(a), decode(b))).sum::<i32>().into()
}

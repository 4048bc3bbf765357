//! Geospatial commands. A location is a sorted set member whose score is a geohash.

mod geohash;
mod geometry;
mod polygon;
mod search;

use quorate_data::{error::CommandError, number::parse_f64, types::sorted_set::SortedSet};

use self::geohash::{LATITUDE_MAX, LONGITUDE_MAX, Point};
pub(crate) use self::search::*;
use super::sorted_sets;
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;

type Outcome = Result<(), CommandError>;

/// `GEOADD key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]`
pub(crate) fn geoadd(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let is_option =
        |arg: &&&[u8]| [&b"nx"[..], b"xx", b"ch"].iter().any(|option| arg.eq_ignore_ascii_case(option));
    let (head, places) = ctx.args.split_at(2 + ctx.args[2..].iter().take_while(is_option).count());
    let has = |option: &[u8]| head[2..].iter().any(|arg| arg.eq_ignore_ascii_case(option));
    let (places, rest) = places.as_chunks::<3>();
    if !rest.is_empty() || (has(b"nx") && has(b"xx")) {
        return Err(CommandError::SYNTAX);
    }
    let scores = places
        .iter()
        .map(|[longitude, latitude, _]| Ok(parse_point(longitude, latitude)?.score().to_string()));
    let scores = scores.collect::<Result<Vec<String>, CommandError>>()?;
    let mut args = head.to_vec();
    for ([_, _, member], score) in places.iter().zip(&scores) {
        args.extend([score.as_bytes(), member]);
    }
    sorted_sets::add(ctx, reply, &args, false)
}

/// `GEOPOS key [member [member ...]]`
pub(crate) fn geopos(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let set = ctx.get_sorted_set(ctx.arg(1))?;
    reply.array(ctx.args.len() - 2);
    for member in &ctx.args[2..] {
        match point_of(ctx, set, member) {
            Some(point) => reply_point(reply, point),
            None => reply.null_array(),
        }
    }
    Ok(())
}

/// `GEOHASH key [member [member ...]]`
pub(crate) fn geohash(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let set = ctx.get_sorted_set(ctx.arg(1))?;
    reply.array(ctx.args.len() - 2);
    for member in &ctx.args[2..] {
        match point_of(ctx, set, member) {
            Some(point) => reply.bulk(&point.geohash()),
            None => reply.null(),
        }
    }
    Ok(())
}

/// `GEODIST key member1 member2 [M | KM | FT | MI]`
pub(crate) fn geodist(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let meters_per_unit = match &ctx.args[4..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(CommandError::SYNTAX),
    };
    let set = ctx.get_sorted_set(ctx.arg(1))?;
    let place = |member: &[u8]| point_of(ctx, set, member);
    match place(ctx.arg(2)).zip(place(ctx.arg(3))) {
        Some((a, b)) => reply_distance(reply, geometry::distance(a, b) / meters_per_unit),
        None => reply.null(),
    }
    Ok(())
}

fn point_of(ctx: &ReadCtx<'_>, set: Option<&SortedSet>, member: &[u8]) -> Option<Point> {
    set?.score(&ctx.rules(), member).map(Point::of_score)
}

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<Point, CommandError> {
    let longitude = parse_f64(longitude).ok_or(CommandError::NOT_A_FLOAT)?;
    let latitude = parse_f64(latitude).ok_or(CommandError::NOT_A_FLOAT)?;
    if longitude.abs() > LONGITUDE_MAX || latitude.abs() > LATITUDE_MAX {
        let text = format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
        return Err(CommandError::new(text));
    }
    Ok(Point { longitude, latitude })
}

/// Parses a unit into its length in meters.
fn parse_unit(unit: &[u8]) -> Result<f64, CommandError> {
    const UNKNOWN: CommandError =
        CommandError::fixed("ERR unsupported unit provided. please use M, KM, FT, MI");
    match unit.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(UNKNOWN),
    }
}

/// Writes a distance with 4 decimal places.
fn reply_distance(reply: &mut Reply<'_>, distance: f64) {
    let scaled = (distance * 10_000.0).round_ties_even() as u64;
    reply.bulk(format!("{}.{:04}", scaled / 10_000, scaled % 10_000).as_bytes());
}

fn reply_point(reply: &mut Reply<'_>, point: Point) {
    reply.array(2);
    for degrees in [point.longitude, point.latitude] {
        reply.double_text(format_degrees(degrees, &mut [0; _]));
    }
}

/// Formats a coordinate with up to 17 decimal places, as Redis does. The standard library would need big
/// numbers for that many digits.
fn format_degrees(degrees: f64, text: &mut [u8; 24]) -> &str {
    const PLACES: u32 = 17;
    const ONE: u64 = 10_u64.pow(PLACES);
    const MANTISSA_BITS: u32 = 52;
    debug_assert!(degrees.abs() <= 180.0, "a decoded point is within the limits");
    // The magnitude is `mantissa / 2^shift`. Beyond the largest shift it rounds to 0.
    let bits = degrees.abs().to_bits();
    let mantissa = bits & ((1 << MANTISSA_BITS) - 1) | 1 << MANTISSA_BITS;
    let shift = (1023 + MANTISSA_BITS - (bits >> MANTISSA_BITS) as u32).min(127);
    let exact = u128::from(mantissa) * u128::from(ONE);
    let is_odd = exact >> shift & 1;
    let scaled = ((exact + (1 << (shift - 1)) - 1 + is_odd) >> shift) as u64;

    let mut len = 0;
    let mut put = |part: &str| {
        text[len..len + part.len()].copy_from_slice(part.as_bytes());
        len += part.len();
    };
    if degrees < 0.0 && scaled > 0 {
        put("-");
    }
    let mut digits = itoa::Buffer::new();
    put(digits.format(scaled / ONE));
    if !scaled.is_multiple_of(ONE) {
        put(".");
        // The leading 1 keeps the zeros after it.
        put(digits.format(ONE + scaled % ONE)[1..].trim_end_matches('0'));
    }
    str::from_utf8(&text[..len]).expect("digits are ASCII")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn degrees_are_written_without_needless_digits() {
        let cases = [
            (13.361389338970184, "13.36138933897018433"),
            (-0.0, "0"),
            (180.0, "180"),
            (-12.5, "-12.5"),
            (0.000003814697265625, "0.00000381469726562"),
        ];
        for (degrees, text) in cases {
            assert_eq!(format_degrees(degrees, &mut [0; _]), text);
        }
    }

    #[test]
    fn degrees_are_rounded_as_by_the_standard_library() {
        let mut random = quorate_data::random::Random::new(1);
        for _ in 0..20_000 {
            // Few significant bits give exact ties.
            let fraction =
                (random.next_u64() >> random.below(64)) as f64 / (1_u128 << random.below(90)) as f64;
            for degrees in [fraction % 180.0, -fraction % 180.0] {
                let expected = format!("{degrees:.17}");
                let expected = expected.trim_end_matches('0').trim_end_matches('.');
                assert_eq!(
                    format_degrees(degrees, &mut [0; _]),
                    if expected == "-0" { "0" } else { expected }
                );
            }
        }
    }
}

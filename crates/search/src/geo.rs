//! Points and circles on the earth, and the order in which an index stores points.

use std::ops::RangeInclusive;

use quorate_data::number::parse_f64;

/// The radius that the GEO commands use.
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
/// Points are ordered by band of latitude, and then by longitude. A band is about 1 km wide.
const BANDS_PER_DEGREE: f64 = 100.0;
const UNITS_PER_DEGREE: f64 = 1e7;
/// Covers rounding errors at the edge of a circle.
const MARGIN_DEGREES: f64 = 1e-5;

/// A point, in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    /// From -180 to 180.
    pub longitude: f64,
    /// From -90 to 90.
    pub latitude: f64,
}

/// The points up to a distance from a center.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Circle {
    /// The center.
    pub center: Point,
    /// The radius.
    pub meters: f64,
}

fn band(latitude: f64) -> u64 {
    ((latitude.clamp(-90.0, 90.0) + 90.0) * BANDS_PER_DEGREE) as u64
}

fn code(band: u64, longitude: f64) -> u64 {
    band << 32 | ((longitude + 180.0) * UNITS_PER_DEGREE) as u64
}

impl Point {
    /// `None` if a coordinate is out of range.
    #[must_use]
    pub fn new(longitude: f64, latitude: f64) -> Option<Self> {
        (longitude.abs() <= 180.0 && latitude.abs() <= 90.0).then_some(Self { longitude, latitude })
    }

    /// Parses a longitude and a latitude, with a comma or a space between them.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = text.trim_ascii();
        let at = memchr::memchr(b',', text).or_else(|| memchr::memchr(b' ', text))?;
        Self::new(parse_f64(text[..at].trim_ascii())?, parse_f64(text[at + 1..].trim_ascii())?)
    }

    /// The great-circle distance.
    #[must_use]
    pub fn meters_to(self, other: Self) -> f64 {
        let haversine = |degrees: f64| {
            let sine = libm::sin(degrees.to_radians() / 2.0);
            sine * sine
        };
        let scale = libm::cos(self.latitude.to_radians()) * libm::cos(other.latitude.to_radians());
        let sum =
            haversine(other.latitude - self.latitude) + scale * haversine(other.longitude - self.longitude);
        2.0 * EARTH_RADIUS_METERS * libm::asin(sum.min(1.0).sqrt())
    }

    /// Its place in the order of points.
    pub(crate) fn code(self) -> u64 {
        code(band(self.latitude), self.longitude)
    }
}

impl Circle {
    /// Whether a point is inside or on the edge.
    #[must_use]
    pub fn contains(&self, point: Point) -> bool {
        self.center.meters_to(point) <= self.meters
    }

    /// The [codes](Point::code) of its bounding box.
    pub(crate) fn codes(&self) -> Vec<RangeInclusive<u64>> {
        let Point { longitude, latitude } = self.center;
        let height = (self.meters.max(0.0) / EARTH_RADIUS_METERS).to_degrees() + MARGIN_DEGREES;
        let (south, north) = (band(latitude - height), band(latitude + height));
        if latitude.abs() + height >= 90.0 {
            let all_longitudes = code(south, -180.0)..=code(north, 180.0);
            return vec![all_longitudes];
        }
        let sine = libm::sin(height.to_radians()) / libm::cos(latitude.to_radians());
        let width = libm::asin(sine.min(1.0)).to_degrees();
        // The box may cross the 180th meridian.
        let spans = [-360.0, 0.0, 360.0]
            .map(|turn| ((longitude + turn - width).max(-180.0), (longitude + turn + width).min(180.0)));
        let spans = spans.into_iter().filter(|(west, east)| west <= east);
        spans
            .flat_map(|(west, east)| (south..=north).map(move |band| code(band, west)..=code(band, east)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounding_box_has_the_edge_of_its_circle() {
        let longitudes = [-180.0, -179.999, -20.0, 0.0, 0.001, 170.0, 180.0];
        let points =
            longitudes.map(|x| [-90.0, -89.99, 0.0, 0.01, 60.0, 89.0].map(|y| Point::new(x, y).unwrap()));
        for &center in points.as_flattened() {
            for &edge in points.as_flattened() {
                let codes = Circle { center, meters: center.meters_to(edge) }.codes();
                assert!(codes.iter().any(|codes| codes.contains(&edge.code())), "{center:?} {edge:?}");
            }
        }
    }
}

//! The search area of BYPOLYGON. Its edges are straight lines in longitude and latitude, and do not cross the
//! 180th meridian.

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;

use super::geohash::{Cell, LATITUDE_MAX, LONGITUDE_MAX, Point, STEP_MAX};
use super::geometry::RADIANS;
use super::parse_point;

/// Each member within the bounding box is tested against every edge.
const VERTICES_MAX: usize = 10_000;

/// A closed polygon. If its edges cross, the even-odd rule decides what is inside.
pub(super) struct Polygon {
    vertices: Vec<Point>,
    /// The corners of the bounding box.
    south_west: Point,
    north_east: Point,
}

impl Polygon {
    pub(super) fn vertex_count(&self) -> usize {
        self.vertices.len()
    }

    /// Parses `count longitude latitude ...`. Returns the number of arguments that it consumed, too.
    pub(super) fn parse(args: &[&[u8]]) -> Result<(Self, usize), CommandError> {
        const COUNT: CommandError = CommandError::fixed("ERR invalid number of vertices");
        const FEW: CommandError =
            CommandError::fixed("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices");
        let (count, rest) = args.split_first().ok_or(CommandError::SYNTAX)?;
        let count = usize::try_from(parse_i64(count).ok_or(COUNT)?).map_err(|_| FEW)?;
        let pairs = rest.as_chunks::<2>().0.get(..count).filter(|_| count >= 3).ok_or(FEW)?;
        if count > VERTICES_MAX {
            return Err(CommandError::new(format!("ERR a polygon may have at most {VERTICES_MAX} vertices")));
        }
        let vertices = pairs.iter().map(|[x, y]| parse_point(x, y)).collect::<Result<Vec<_>, _>>()?;
        let corner = |pick: fn(f64, f64) -> f64| {
            vertices.iter().fold(vertices[0], |a, b| Point {
                longitude: pick(a.longitude, b.longitude),
                latitude: pick(a.latitude, b.latitude),
            })
        };
        let (south_west, north_east) = (corner(f64::min), corner(f64::max));
        Ok((Self { vertices, south_west, north_east }, 1 + 2 * count))
    }

    /// The point from which distances are measured: the mean of the vertices in space, projected onto the
    /// globe.
    pub(super) fn center(&self) -> Point {
        let (mut x, mut y, mut z) = (0.0, 0.0, 0.0);
        for vertex in &self.vertices {
            let (longitude, latitude) = (vertex.longitude * RADIANS, vertex.latitude * RADIANS);
            x += libm::cos(latitude) * libm::cos(longitude);
            y += libm::cos(latitude) * libm::sin(longitude);
            z += libm::sin(latitude);
        }
        Point {
            longitude: libm::atan2(y, x) / RADIANS,
            latitude: libm::atan2(z, libm::hypot(x, y)) / RADIANS,
        }
    }

    /// Whether a ray from the point to the east crosses an odd number of edges.
    pub(super) fn contains(&self, point: Point) -> bool {
        let crosses = |(a, b): &(&Point, &Point)| {
            (a.latitude > point.latitude) != (b.latitude > point.latitude) && {
                let share = (point.latitude - a.latitude) / (b.latitude - a.latitude);
                point.longitude < a.longitude + share * (b.longitude - a.longitude)
            }
        };
        let edges = self.vertices.iter().zip(self.vertices.iter().cycle().skip(1));
        (self.south_west.longitude..=self.north_east.longitude).contains(&point.longitude)
            && (self.south_west.latitude..=self.north_east.latitude).contains(&point.latitude)
            && edges.filter(crosses).count() % 2 == 1
    }

    /// The cells that cover the bounding box: about 5 in each direction at most.
    pub(super) fn cells(&self) -> Vec<Cell> {
        let (first, last) = (self.south_west, self.north_east);
        let width = (last.longitude - first.longitude) / (2.0 * LONGITUDE_MAX);
        let height = (last.latitude - first.latitude) / (2.0 * LATITUDE_MAX);
        let is_coarse = |step: &u32| width.max(height) * f64::from(1_u32 << step) <= 4.0;
        let corner = Cell::around(first, (1..=STEP_MAX).rev().find(is_coarse).unwrap_or(1));
        // The limit ends the search where rounding leaves the last cell of the map short of its edge.
        let last_offset = |reaches: &dyn Fn(i64) -> bool| (0..4).find(|offset| reaches(*offset)).unwrap_or(4);
        let columns = last_offset(&|east| corner.moved(east, 0).area().longitude_max >= last.longitude);
        let rows = last_offset(&|north| corner.moved(0, north).area().latitude_max >= last.latitude);
        (0..=rows).flat_map(|north| (0..=columns).map(move |east| corner.moved(east, north))).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn polygon(vertices: &[(f64, f64)]) -> Polygon {
        let numbers = vertices.iter().flat_map(|(x, y)| [x.to_string(), y.to_string()]);
        let words: Vec<String> = std::iter::once(vertices.len().to_string()).chain(numbers).collect();
        Polygon::parse(&words.iter().map(String::as_bytes).collect::<Vec<_>>()).unwrap().0
    }

    #[test]
    fn the_whole_map_is_covered_once() {
        let (x, y) = (LONGITUDE_MAX, LATITUDE_MAX);
        let cells = polygon(&[(-x, -y), (x, -y), (x, y), (-x, y)]).cells();
        let mut ranges: Vec<_> = cells.iter().map(|cell| cell.scores()).collect();
        ranges.sort_by(|a, b| a.0.total_cmp(&b.0));
        assert!(ranges.windows(2).all(|pair| pair[0].1 == pair[1].0));
        assert_eq!((ranges[0].0, ranges[ranges.len() - 1].1), (0.0, 2_f64.powi(52)));
    }

    proptest! {
        #[test]
        fn exactly_one_cell_holds_a_point_within(
            longitude in -179.0..179.0_f64,
            latitude in -85.0..85.0_f64,
            margins in [0.001..1.0_f64, 0.001..1.0, 0.001..1.0, 0.001..1.0],
            exponent in -2_i32..4,
        ) {
            let [west, east, south, north] = margins.map(|margin| margin * 10_f64.powi(exponent));
            let (west, east) =
                ((longitude - west).max(-LONGITUDE_MAX), (longitude + east).min(LONGITUDE_MAX));
            let (south, north) =
                ((latitude - south).max(-LATITUDE_MAX), (latitude + north).min(LATITUDE_MAX));
            let area = polygon(&[(west, south), (east, south), (east, north), (west, north)]);
            let score = Point { longitude, latitude }.score() as f64;
            prop_assert!(area.contains(Point::of_score(score)));
            let ranges = area.cells().into_iter().map(Cell::scores);
            prop_assert_eq!(ranges.filter(|(first, end)| (*first..*end).contains(&score)).count(), 1);
        }
    }
}

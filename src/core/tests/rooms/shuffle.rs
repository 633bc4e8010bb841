//! The draw's mapping from numbers to places.

use std::collections::BTreeMap;

use ticketing_core::rooms::Shuffle;
use ticketing_protocol::extension::DrawSeed;

fn seed(n: u64) -> DrawSeed {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&n.to_le_bytes());
    DrawSeed(bytes)
}

/// Pearson's statistic for equally likely cells, in standard deviations from its mean.
fn deviation(counts: impl IntoIterator<Item = u64>, cells: usize) -> f64 {
    let counts = Vec::from_iter(counts);
    assert_eq!(counts.len(), cells, "some outcome never occurs");
    let expected = counts.iter().sum::<u64>() as f64 / cells as f64;
    let squares = counts
        .iter()
        .map(|&count| (count as f64 - expected).powi(2));
    let freedom = (cells - 1) as f64;
    (squares.sum::<f64>() / expected - freedom) / (2.0 * freedom).sqrt()
}

#[test]
fn the_test_vectors_of_the_reference_hold() {
    let reference = include_str!("../../../../docs/reference/draw.md");
    let seed = DrawSeed(std::array::from_fn(|at| at as u8));
    assert!(
        reference.contains(&hex::encode(seed.0)) && reference.contains(&hex::encode(seed.sha256()))
    );
    let numbers = |cell: &str| {
        Result::<Vec<u64>, _>::from_iter(cell.split(',').map(|word| word.trim().parse())).ok()
    };
    let rows = reference.lines().filter_map(|line| {
        let cells = line.strip_prefix('|')?.strip_suffix('|')?.split('|');
        Option::<Vec<_>>::from_iter(cells.map(numbers))
    });
    let rows = Vec::from_iter(rows);
    assert_eq!(rows.len(), 5);
    for row in rows {
        let shuffle = Shuffle::new(&seed, row[0][0], row[1][0]);
        assert_eq!(
            Vec::from_iter(row[2].iter().map(|&number| shuffle.place_of(number))),
            row[3]
        );
    }
}

#[test]
fn each_place_of_the_range_is_drawn_once_and_other_numbers_keep_theirs() {
    for count in (0..300).chain([1_023, 1_024, 1_025, 10_001]) {
        let shuffle = Shuffle::new(&seed(count), 5, count);
        for number in 1..count + 10 {
            let place = shuffle.place_of(number);
            assert_eq!(shuffle.number_at(place), number);
            match shuffle.range().contains(&number) {
                true => assert!(shuffle.range().contains(&place)),
                false => assert_eq!(place, number),
            }
        }
    }
}

#[test]
fn every_order_of_a_small_draw_is_equally_likely() {
    for (count, orders) in [(2, 2), (3, 6), (5, 120)] {
        let mut seen = BTreeMap::<Vec<u64>, u64>::new();
        for n in 0..3_000 {
            let shuffle = Shuffle::new(&seed(n), 1, count);
            *seen
                .entry((1..=count).map(|number| shuffle.place_of(number)).collect())
                .or_default() += 1;
        }
        let deviation = deviation(seen.into_values(), orders);
        assert!(deviation < 4.0, "{count} numbers: {deviation}");
    }
}

#[test]
fn neither_a_number_nor_the_place_of_its_neighbor_predicts_a_place() {
    for count in [250, 5_000, 100_000] {
        // Neighbors in either digit of the Feistel network.
        let radix = (count - 1_u64).isqrt() + 1;
        let mut tables = [[0; 100]; 3];
        for n in 0..500_000 / count {
            let shuffle = Shuffle::new(&seed(n), 1, count);
            let tenth = |place: u64| ((place - 1) * 10 / count) as usize;
            for number in 1..=count {
                let neighbors = [1, radix]
                    .map(|distance| shuffle.place_of((number - 1 + distance) % count + 1));
                for (table, known) in tables.iter_mut().zip([number, neighbors[0], neighbors[1]]) {
                    table[10 * tenth(known) + tenth(shuffle.place_of(number))] += 1;
                }
            }
        }
        // Two numbers never share a place, which shows on the diagonal of a small draw. So skip the diagonal.
        for table in tables {
            let cells = table
                .into_iter()
                .enumerate()
                .filter(|(at, _)| count > 1_000 || at % 11 != 0);
            let counts = Vec::from_iter(cells.map(|(_, count)| count));
            let deviation = deviation(counts.clone(), counts.len());
            assert!(deviation < 4.0, "{count} numbers: {deviation}");
        }
    }
}

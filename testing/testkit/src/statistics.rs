//! Medians and percentiles of measurements.

/// Returns a percentile of sorted values by nearest rank; 0 without values.
pub fn percentile(ordered: &[f64], percent: usize) -> f64 {
    per_mille(ordered, 10 * percent)
}

/// Returns a [`percentile`] that is given in thousandths.
pub fn per_mille(ordered: &[f64], thousandths: usize) -> f64 {
    let rank = (ordered.len() * thousandths).div_ceil(1000).max(1) - 1;
    ordered.get(rank).copied().unwrap_or_default()
}

/// Returns the median.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    percentile(&values, 50)
}

/// Returns the lowest and the highest value.
pub fn range(mut values: Vec<f64>) -> [f64; 2] {
    values.sort_unstable_by(f64::total_cmp);
    [0, 100].map(|percent| percentile(&values, percent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_returns_nearest_rank() {
        let values: Vec<f64> = (1..=200).map(f64::from).collect();
        assert_eq!(percentile(&values, 0), 1.0);
        assert_eq!(percentile(&values, 50), 100.0);
        assert_eq!(percentile(&values, 99), 198.0);
        assert_eq!(percentile(&[7.0], 99), 7.0);
        assert_eq!(percentile(&[], 50), 0.0);
    }
}

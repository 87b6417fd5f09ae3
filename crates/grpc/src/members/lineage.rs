//! The clusters that a forced cluster descends from.

use crate::generated::peer::Lineage;

/// Invariants:
/// 1. A cluster gets its lineage when it is formed, and all its members have that one or none.
/// 2. `forced_micros` grows with each forced start in a line, whatever the clocks say. Two clusters
///    therefore never replace each other.
impl Lineage {
    /// Returns the lineage of a cluster that is forced at `clock_micros` from a store of `cluster`,
    /// whose own lineage is `former`.
    pub(crate) fn forced_from(cluster: &str, former: Option<Lineage>, clock_micros: u64) -> Self {
        let mut lineage = former.unwrap_or_default();
        lineage.former_clusters.push(cluster.to_owned());
        lineage.forced_micros = clock_micros.max(lineage.forced_micros.saturating_add(1));
        lineage
    }

    /// Returns whether this cluster was forced from `cluster`, or later than `cluster` from a common
    /// ancestor, as by the second restore of a backup. `other` is the lineage of `cluster`.
    pub(crate) fn replaces(&self, cluster: &str, other: Option<&Lineage>) -> bool {
        let descends_from = |id: &str| self.former_clusters.iter().any(|former| former == id);
        let is_earlier_branch = other.is_some_and(|other| {
            other.forced_micros < self.forced_micros
                && other.former_clusters.iter().any(|id| descends_from(id))
        });

        descends_from(cluster) || is_earlier_branch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_replaces_its_ancestors_and_not_the_reverse_although_the_clock_went_back() {
        let b = Lineage::forced_from("a", None, 200);
        let c = Lineage::forced_from("b", Some(b.clone()), 100);

        assert!(c.replaces("a", None));
        assert!(c.replaces("b", Some(&b)));
        assert!(!b.replaces("c", Some(&c)));
    }

    #[test]
    fn only_the_later_of_two_branches_of_one_ancestor_replaces_the_other() {
        let earlier = Lineage::forced_from("a", None, 100);
        let later = Lineage::forced_from("a", None, 200);
        let unrelated = Lineage::forced_from("z", None, 50);

        assert!(later.replaces("earlier", Some(&earlier)));
        assert!(!earlier.replaces("later", Some(&later)));
        assert!(!later.replaces("moved copy", Some(&later)));
        assert!(!later.replaces("unrelated", Some(&unrelated)));
    }
}

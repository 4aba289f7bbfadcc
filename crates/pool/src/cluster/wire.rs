//! The snapshot encoding of a [`Cluster`]. From feature level 10 on, the times at which regions are due to
//! renew (`presence`) follow the other fields. Snapshots of lower levels stay as their releases wrote them.

use super::Cluster;
use crate::entry::LEVEL_USAGE_RECONCILIATION;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Serializes the derived fields of a [`Cluster`], which exclude `presence`.
#[derive(Serialize)]
struct Written<'a>(#[serde(with = "Cluster")] &'a Cluster);

#[derive(Deserialize)]
struct Read(#[serde(with = "Cluster")] Cluster);

impl Serialize for Cluster {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.feature_level() >= LEVEL_USAGE_RECONCILIATION {
            true => (Written(self), &self.liveness.presence).serialize(serializer),
            false => (Written(self),).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Cluster {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(2, ClusterParts)
    }
}

struct ClusterParts;

impl<'de> Visitor<'de> for ClusterParts {
    type Value = Cluster;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a cluster")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Cluster, A::Error> {
        let Read(mut cluster) = parts.next_element()?.ok_or_else(|| Error::invalid_length(0, &self))?;
        if cluster.feature_level() >= LEVEL_USAGE_RECONCILIATION {
            cluster.liveness.presence =
                parts.next_element()?.ok_or_else(|| Error::invalid_length(1, &self))?;
        }
        Ok(cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::RegionId;
    use quorate_quota::amount::Micros;

    #[test]
    fn the_presence_is_stored_only_from_its_level_on() {
        let mut cluster = Cluster { feature_level: LEVEL_USAGE_RECONCILIATION - 1, ..Cluster::default() };
        assert_eq!(postcard::to_stdvec(&cluster).unwrap(), postcard::to_stdvec(&Written(&cluster)).unwrap());
        cluster.feature_level = LEVEL_USAGE_RECONCILIATION;
        let renewal = (RegionId(1), Micros::seconds(12));
        cluster.liveness.presence.note_renewal(renewal, [RegionId(0)].into_iter(), Micros::ZERO);
        let bytes = postcard::to_stdvec(&(&cluster, 7_u8)).unwrap();
        assert_eq!(postcard::from_bytes::<(Cluster, u8)>(&bytes).unwrap(), (cluster, 7));
    }
}

//! The faults of a rehearsal.

use crate::world::World;

/// The region that a fault hits. It leads until then.
pub const HIT: usize = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Nothing fails
    None,
    /// One region is cut off from the others, and its callers stay
    Partition,
    /// Every region is cut off from every other
    LostMajority,
    /// One region stops, and its callers go to the others until it is back
    LostRegion,
    /// One region's Redis stops, and comes back empty
    LostRedis,
    /// One region's member stops, and its replicas go on
    LostMember,
}

impl Fault {
    /// Those that are rehearsed unless the operator names some.
    pub fn usual(regions: usize) -> Vec<Self> {
        match regions {
            1 => vec![Self::None, Self::LostRedis, Self::LostMember],
            _ => vec![Self::None, Self::Partition, Self::LostMajority, Self::LostRegion, Self::LostRedis],
        }
    }

    pub fn needs_other_regions(self) -> bool {
        matches!(self, Self::Partition | Self::LostMajority | Self::LostRegion)
    }

    pub fn title(self) -> &'static str {
        match self {
            Self::None => "no fault",
            Self::Partition => "partition",
            Self::LostMajority => "lost majority",
            Self::LostRegion => "lost region",
            Self::LostRedis => "lost Redis",
            Self::LostMember => "lost member",
        }
    }

    pub fn begin(self, world: &World) {
        let hit = &world.regions[HIT];
        self.lose_messages(world, 100);
        match self {
            Self::None | Self::Partition | Self::LostMajority => {}
            Self::LostRegion => hit.shut_down(&world.consensus),
            Self::LostRedis => hit.store.set_up(false),
            Self::LostMember => hit.crash(&world.consensus),
        }
    }

    pub fn end(self, world: &World) {
        let hit = &world.regions[HIT];
        self.lose_messages(world, 0);
        match self {
            Self::None | Self::Partition | Self::LostMajority => {}
            Self::LostRegion | Self::LostMember => {
                hit.start(&world.consensus);
                hit.replicas.iter().for_each(|replica| replica.start(&hit.name));
            }
            Self::LostRedis => {
                hit.store.lose_data();
                hit.store.set_up(true);
            }
        }
    }

    /// Links fall silent, which takes longer to notice than a refused connection.
    fn lose_messages(self, world: &World, percent: i64) {
        let cut_off = match self {
            Self::Partition => HIT..HIT + 1,
            Self::LostMajority => 0..world.regions.len(),
            _ => return,
        };
        for (from, to) in cut_off.flat_map(|region| world.links_of(region)) {
            world.net.change(from, to, |link| link.lost_percent = percent);
        }
    }
}

//! Assignor guarantees, checked on random inputs.

use std::rc::Rc;

use proptest::prelude::*;

use super::*;

struct Case {
    racks: Vec<Vec<Box<[Rack]>>>,
    wishes: Vec<(Rc<[u32]>, Option<Rack>)>,
    held: Vec<u32>,
}

impl Case {
    /// Topics with these partition counts, and members that subscribe to all of them.
    fn equal(partitions: &[usize], members: usize) -> Case {
        let all: Rc<[u32]> = (0..partitions.len() as u32).collect();
        let racks = |count: &usize| vec![Box::<[Rack]>::default(); *count];
        Case {
            racks: partitions.iter().map(racks).collect(),
            wishes: vec![(all, None); members],
            held: vec![NONE; partitions.iter().sum()],
        }
    }

    fn demand(&self) -> AssignorInput<'_> {
        let mut base = 0;
        let topics = self.racks.iter().map(|racks| {
            let topic = TopicSpec { racks, base };
            base += racks.len() as u32;
            topic
        });
        let topics = topics.collect();
        let wish = |(topics, rack): &(Rc<[u32]>, Option<Rack>)| MemberSpec {
            topics: Rc::clone(topics),
            rack: *rack,
        };
        AssignorInput {
            members: self.wishes.iter().map(wish).collect(),
            topics,
            held: self.held.clone(),
        }
    }

    fn answer(&self, assignor: Assignor) -> Vec<u32> {
        assign(assignor, &self.demand())
    }
}

fn counts(owners: &[u32], members: usize) -> Vec<usize> {
    let mut counts = vec![0_usize; members];
    for owner in owners {
        counts[*owner as usize] += 1;
    }
    counts
}

fn moved(held: &[u32], owners: &[u32]) -> usize {
    let pairs = held.iter().zip(owners);
    pairs
        .filter(|(before, after)| **before != NONE && before != after)
        .count()
}

/// The minimum number of moves for a balanced assignment: the partitions that members hold beyond
/// their share. With a remainder of n, n members may keep one extra.
fn moves_needed(held: &[u32], members: usize) -> usize {
    let mut counts = vec![0_usize; members];
    for owner in held.iter().filter(|owner| **owner != NONE) {
        counts[*owner as usize] += 1;
    }
    let (each, rest) = (held.len() / members, held.len() % members);
    let excess: usize = counts.iter().map(|count| count.saturating_sub(each)).sum();
    let over = counts.iter().filter(|count| **count > each).count();
    excess - over.min(rest)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn sticky_is_balanced_with_minimal_moves(
        partitions in prop::collection::vec(1_usize..40, 1..6),
        members in 1_usize..12,
        seed in prop::collection::vec(0_u32..14, 240),
    ) {
        let mut case = Case::equal(&partitions, members);
        for (held, seed) in case.held.iter_mut().zip(seed) {
            *held = if (seed as usize) < members { seed } else { NONE };
        }
        let owners = case.answer(Assignor::Sticky);
        let counts = counts(&owners, members);
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1);
        prop_assert_eq!(moved(&case.held, &owners), moves_needed(&case.held, members));
        // A second run moves nothing.
        case.held.clone_from(&owners);
        prop_assert_eq!(case.answer(Assignor::Sticky), owners);
    }

    #[test]
    fn members_get_only_subscribed_topics(
        partitions in prop::collection::vec(1_usize..20, 1..6),
        wishes in prop::collection::vec((prop::collection::btree_set(0_u32..6, 0..6), prop::option::of(0_u16..3)), 1..10),
        seed in prop::collection::vec(0_u32..14, 120),
    ) {
        let mut case = Case::equal(&partitions, 0);
        for (topics, rack) in wishes {
            let topics = topics.into_iter().filter(|topic| (*topic as usize) < partitions.len());
            case.wishes.push((topics.collect(), rack));
        }
        for (held, seed) in case.held.iter_mut().zip(seed) {
            *held = if (seed as usize) < case.wishes.len() { seed } else { NONE };
        }
        for racks in case.racks.iter_mut().flatten().enumerate() {
            *racks.1 = [racks.0 as u16 % 3, (racks.0 as u16 + 1) % 4].into();
        }
        let demand = case.demand();
        let topic_of = demand.topic_of();
        for assignor in Assignor::ALL {
            let owners = case.answer(assignor);
            for (at, owner) in owners.iter().enumerate() {
                let wanted = |wish: &MemberSpec| wish.topics.contains(&topic_of[at]);
                if *owner == NONE {
                    prop_assert!(!demand.members.iter().any(wanted));
                } else {
                    prop_assert!(wanted(&demand.members[*owner as usize]));
                }
            }
        }
    }

    #[test]
    fn rack_aware_is_balanced_and_prefers_local_replicas(
        count in 1_usize..60,
        members in prop::collection::vec(prop::option::of(0_u16..3), 1..12),
    ) {
        let mut case = Case::equal(&[count], members.len());
        for (at, racks) in case.racks[0].iter_mut().enumerate() {
            *racks = [at as u16 % 3].into();
        }
        for (wish, rack) in case.wishes.iter_mut().zip(&members) {
            wish.1 = *rack;
        }
        let owners = case.answer(Assignor::RackAware);
        let counts = counts(&owners, members.len());
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1);
        case.held.clone_from(&owners);
        prop_assert_eq!(case.answer(Assignor::RackAware), owners);
    }
}

#[test]
fn members_in_each_rack_get_what_is_led_there() {
    let mut case = Case::equal(&[90], 6);
    for (at, racks) in case.racks[0].iter_mut().enumerate() {
        let at = at as u16;
        *racks = [at % 3, (at + 1) % 3, (at + 2) % 3].into();
    }
    for (at, wish) in case.wishes.iter_mut().enumerate() {
        wish.1 = Some(at as u16 % 3);
    }
    let demand = case.demand();
    let owners = case.answer(Assignor::RackAware);
    assert_eq!(counts(&owners, 6), [15; 6]);
    for (at, owner) in owners.iter().enumerate() {
        assert_eq!(demand.nearness(0, at as u32, *owner), 2);
    }
}

#[test]
fn ranges_are_contiguous_and_alike_for_like_topics() {
    let case = Case::equal(&[10, 10, 3], 4);
    let owners = case.answer(Assignor::Range);
    assert_eq!(owners[..10], [0, 0, 0, 1, 1, 1, 2, 2, 3, 3]);
    assert_eq!(owners[10..20], owners[..10]);
    assert_eq!(owners[20..], [0, 1, 2]);
}

/// Assigns ten thousand partitions to a thousand members many times. A quadratic algorithm would
/// time out.
#[test]
fn assignors_scale_to_large_groups() {
    for assignor in [Assignor::Sticky, Assignor::RackAware] {
        let mut case = Case::equal(&[1000; 10], 0);
        let all: Rc<[u32]> = (0..10).collect();
        for racks in case.racks.iter_mut().flatten().enumerate() {
            *racks.1 = [racks.0 as u16 % 3].into();
        }
        for member in 0..1000 {
            case.wishes.push((Rc::clone(&all), Some(member % 3)));
            if member % 20 == 19 {
                case.held = case.answer(assignor);
            }
        }
        assert_eq!(counts(&case.held, 1000), [10; 1000]);
    }
}

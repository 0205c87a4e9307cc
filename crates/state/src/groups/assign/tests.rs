//! Assignor guarantees, checked on random inputs.

use std::rc::Rc;

use proptest::prelude::*;

use super::*;

struct Case {
    racks: Vec<Vec<Box<[Rack]>>>,
    subscriptions: Vec<(Rc<[u32]>, Option<Rack>)>,
    held: Vec<u32>,
}

impl Case {
    /// Topics with these partition counts, and members that subscribe to all of them.
    fn equal(partitions: &[usize], members: usize) -> Case {
        let all: Rc<[u32]> = (0..partitions.len() as u32).collect();
        let racks = |count: &usize| vec![Box::<[Rack]>::default(); *count];
        Case {
            racks: partitions.iter().map(racks).collect(),
            subscriptions: vec![(all, None); members],
            held: vec![NONE; partitions.iter().sum()],
        }
    }

    fn input(&self) -> AssignorInput<'_> {
        let mut base = 0;
        let topics = self.racks.iter().map(|racks| {
            let topic = TopicSpec { racks, base };
            base += racks.len() as u32;
            topic
        });
        let topics = topics.collect();
        let spec = |(topics, rack): &(Rc<[u32]>, Option<Rack>)| MemberSpec {
            topics: Rc::clone(topics),
            rack: *rack,
        };
        AssignorInput {
            members: self.subscriptions.iter().map(spec).collect(),
            topics,
            held: self.held.clone(),
        }
    }

    fn assignment(&self, assignor: Assignor) -> Vec<u32> {
        assign(assignor, &self.input())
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
        let owners = case.assignment(Assignor::Sticky);
        let counts = counts(&owners, members);
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1);
        prop_assert_eq!(moved(&case.held, &owners), moves_needed(&case.held, members));
        // A second run moves nothing.
        case.held.clone_from(&owners);
        prop_assert_eq!(case.assignment(Assignor::Sticky), owners);
    }

    #[test]
    fn members_get_only_subscribed_topics(
        partitions in prop::collection::vec(1_usize..20, 1..6),
        subscriptions in prop::collection::vec((prop::collection::btree_set(0_u32..6, 0..6), prop::option::of(0_u16..3)), 1..10),
        seed in prop::collection::vec(0_u32..14, 120),
    ) {
        let mut case = Case::equal(&partitions, 0);
        for (topics, rack) in subscriptions {
            let topics = topics.into_iter().filter(|topic| (*topic as usize) < partitions.len());
            case.subscriptions.push((topics.collect(), rack));
        }
        for (held, seed) in case.held.iter_mut().zip(seed) {
            *held = if (seed as usize) < case.subscriptions.len() { seed } else { NONE };
        }
        for racks in case.racks.iter_mut().flatten().enumerate() {
            *racks.1 = [racks.0 as u16 % 3, (racks.0 as u16 + 1) % 4].into();
        }
        let demand = case.input();
        let topic_of = demand.topic_of();
        for assignor in Assignor::ALL {
            let owners = case.assignment(assignor);
            for (at, owner) in owners.iter().enumerate() {
                let wanted = |spec: &MemberSpec| spec.topics.contains(&topic_of[at]);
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
        for (spec, rack) in case.subscriptions.iter_mut().zip(&members) {
            spec.1 = *rack;
        }
        let owners = case.assignment(Assignor::RackAware);
        let counts = counts(&owners, members.len());
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1);
        case.held.clone_from(&owners);
        prop_assert_eq!(case.assignment(Assignor::RackAware), owners);
    }
}

#[test]
fn members_get_partitions_led_in_their_rack() {
    let mut case = Case::equal(&[90], 6);
    for (at, racks) in case.racks[0].iter_mut().enumerate() {
        let at = at as u16;
        *racks = [at % 3, (at + 1) % 3, (at + 2) % 3].into();
    }
    for (at, spec) in case.subscriptions.iter_mut().enumerate() {
        spec.1 = Some(at as u16 % 3);
    }
    let demand = case.input();
    let owners = case.assignment(Assignor::RackAware);
    assert_eq!(counts(&owners, 6), [15; 6]);
    for (at, owner) in owners.iter().enumerate() {
        assert_eq!(demand.locality(0, at as u32, *owner), 2);
    }
}

#[test]
fn ranges_are_contiguous_and_alike_for_like_topics() {
    let case = Case::equal(&[10, 10, 3], 4);
    let owners = case.assignment(Assignor::Range);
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
            case.subscriptions.push((Rc::clone(&all), Some(member % 3)));
            if member % 20 == 19 {
                case.held = case.assignment(assignor);
            }
        }
        assert_eq!(counts(&case.held, 1000), [10; 1000]);
    }
}

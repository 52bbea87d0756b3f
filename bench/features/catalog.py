"""All features, in the order in which they are timed."""

from __future__ import annotations

from bench.features import commands, frameworks, jobs, keys, models

FEATURES = {
    feature.name: feature
    for module in (keys, commands, jobs, models, frameworks)
    for feature in module.FEATURES
}

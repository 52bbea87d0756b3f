-- What `raftstate doctor` judges. This is a query, and no part of the schema. It needs no special rights.
select json_build_object(
    'is_synced', current_setting('fsync')::bool,
    'full_page_writes', current_setting('full_page_writes')::bool,
    'standby_names', current_setting('synchronous_standby_names'),
    'standbys', (select count(*) from pg_stat_replication),
    -- Without the role pg_monitor, the states of standbys are null.
    'synchronous_standbys', (
        select count(*) from pg_stat_replication where sync_state in ('sync', 'quorum') or sync_state is null
    ),
    'autovacuum', current_setting('autovacuum')::bool and current_setting('track_counts')::bool and not exists (
        select from pg_class, pg_options_to_table(reloptions)
        where oid in ('raftstate.log'::regclass, 'raftstate.keys'::regclass)
            and case when option_name = 'autovacuum_enabled' then not option_value::bool end
    ),
    'live_rows', (select sum(n_live_tup) from pg_stat_user_tables where relid in ('raftstate.log'::regclass, 'raftstate.keys'::regclass)),
    'dead_rows', (select sum(n_dead_tup) from pg_stat_user_tables where relid in ('raftstate.log'::regclass, 'raftstate.keys'::regclass)),
    'oldest_snapshot', (
        select to_json(holders) from (
            select 'the connection with pid ' || pid as holder, greatest(age(backend_xmin), age(backend_xid)) as transactions,
                extract(epoch from now() - xact_start)::int as seconds
            from pg_stat_activity
            where pid <> pg_backend_pid() and (datname = current_database() or datname is null)
                and backend_type is distinct from 'autovacuum worker'
            union all
            select 'the replication slot ' || slot_name, age(xmin), null from pg_replication_slots
            union all
            select 'the prepared transaction ' || gid, age(transaction), extract(epoch from now() - prepared)::int
            from pg_prepared_xacts where database = current_database()
        ) holders
        where transactions is not null order by transactions desc limit 1
    ),
    'connections', (select sum(numbackends) from pg_stat_database),
    'connections_max', current_setting('max_connections')::int,
    'retention_s', (select extract(epoch from retention)::int8 from raftstate.meta)
)::text

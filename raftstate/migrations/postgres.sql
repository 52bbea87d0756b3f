-- Makes a store of raftstate, or upgrades it. It changes nothing if the store is up to date. Programs may go on running.
do $install$
declare
    caller text := current_setting('role');
    caller_lock_timeout text := current_setting('lock_timeout');
    schema_id oid;
    meta_id oid;
    owner_name text;
    installed int := 0;
begin
perform set_config('lock_timeout', '2s', true);
perform pg_advisory_xact_lock(hashtextextended('raftstate {schema}', 0));
select oid into schema_id from pg_namespace where nspname = '{schema}';
select attrelid into meta_id from pg_attribute join pg_class c on c.oid = attrelid
where relnamespace = schema_id and relname = 'meta' and attname = 'swept_at';
if exists (select from pg_proc where pronamespace = schema_id and proname = 'store_version') then
    installed := raftstate.store_version();
elsif meta_id is not null then
    installed := 1;
end if;

-- A member of the owning role acts as that role. So it does not matter which of them comes first.
owner_name := pg_get_userbyid(coalesce(
    (select relowner from pg_class where oid = meta_id),
    (select nspowner from pg_namespace where oid = schema_id),
    (select datdba from pg_database where datname = current_database())
));
if pg_has_role(owner_name, 'usage') and not starts_with(owner_name, 'pg_')
    and pg_has_role(
        session_user, owner_name, case when current_setting('server_version_num')::int < 160000 then 'member' else 'set' end
    )
then
    perform set_config('role', owner_name, true);
end if;
-- `create schema if not exists` would need the right to create one, even if it exists.
if schema_id is null then
    create schema "{schema}";
end if;

{files}

if installed < {version} then
    create or replace function raftstate.store_version() returns int language sql stable as 'select {version}';
    -- Roles that were granted the functions of version 1 must keep working. These give access to no table.
    grant execute on function
        raftstate.store_version, raftstate.is_lease_ending, raftstate.work_deadline, raftstate.write_wal,
        raftstate.end_paused_listeners, raftstate.joined_read, raftstate.lock_pending, raftstate.warm_up,
        raftstate.run_commands, raftstate.leases_ahead, raftstate.cut_leases, raftstate.undo_cut, raftstate.made_by
    to public;
    update raftstate.meta set version = {oldest_client} where version < {oldest_client};
end if;
perform set_config('role', caller, true), set_config('lock_timeout', caller_lock_timeout, true);
end $install$;

// Creates the users root and alice, and signs in.

import { base64 } from './cluster.mjs';

export const password = 'pä:ss';

export async function enableAuth(db, grants) {
  for (const name of ['root', 'alice']) {
    await db.v3('auth/user/add', { name, password });
    await db.v3('auth/role/add', { name });
    await db.v3('auth/user/grant', { user: name, role: name });
  }
  for (const [permType, key, end] of grants) {
    const perm = { permType, key: base64(key), range_end: base64(end) };
    await db.v3('auth/role/grant', { name: 'alice', perm });
  }
  await db.v3('auth/enable');
  db.token = (await db.v3('auth/authenticate', { name: 'root', password })).token;
}

export async function signIn(ui, name, secret = password) {
  await ui.field('User name').fill(name);
  await ui.field('Password').fill(secret);
  await ui.choose('Sign in');
}

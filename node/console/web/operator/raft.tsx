export function Raft(_: { id: string }): null {
  return null;
}

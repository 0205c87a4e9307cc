import java.io.File;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hdfs.MiniDFSCluster;

/** Hdfs DIRECTORY PORT: a name node and three data nodes on loopback, until the process is killed. */
class Hdfs {
    public static void main(String[] arguments) throws Exception {
        new MiniDFSCluster.Builder(new Configuration(), new File(arguments[0]))
                .nameNodePort(Integer.parseInt(arguments[1]))
                .numDataNodes(3)
                .build()
                .waitActive();
        System.out.println("serving");
        Thread.currentThread().join();
    }
}
